"""Bugs of connections that pass nothing or are slow, and of the elections and reads that depend on them."""

from planted.places import ALL
from planted.plant import Change, Plant, Returns
from rewind.core.base.connection import Connection
from rewind.engine.sockets import Sockets
from rewind_cluster.backups.s3 import S3Repository
from rewind_cluster.raft.election_timer import ElectionTimer
from rewind_cluster.util.traffic import Traffic
from rewind_node.core.handlers.client_protocol import ClientProtocol
from rewind_node.network import bulk_monitor
from rewind_node.network.bulk_monitor import BulkMonitor
from rewind_node.network.links import Links
from rewind_node.network.peers import Peers
from rewind_node.placement.replica_progress import needs_own_vote
from rewind_node.state.in_sync import InSyncReplicas

BULK = "node/network/test_bulk_monitor.py"
ELECTIONS = "cluster/raft/test_slow_elections.py"
CLIENT_LINKS = "client/core/base/test_slow_links.py"
SOCKETS = "client/engine/test_sockets.py"

SHOWN_BY_TEST: dict[str, tuple[str, str]] = {}


def _plant(name: str, why: str, change: Change | Returns, *test: str, promise: int = 0) -> Plant:
    """Return a bug that an ordinary test shows. `why` says what it does, and after a semicolon what follows."""
    file, function = test
    SHOWN_BY_TEST[name] = file, function
    what, consequence = why.split("; ")
    return Plant(name, what, consequence, promise, ALL, (change,))


PLANTS = (
    _plant(
        "idle bulk link kept",
        "a partition stays on its bulk link for good; a proxy forgets the idle link, and the next append waits",
        Returns(bulk_monitor._release_partitions),
        BULK,
        "test_a_bulk_link_closes_once_appends_are_small_again",
    ),
    _plant(
        "stalled bulk link kept",
        "a bulk link that passes nothing is never given up; its partitions take no appends",
        Returns(BulkMonitor._time_stall),
        BULK,
        "test_a_lost_bulk_link_is_dialled_again_without_an_election",
    ),
    _plant(
        "stall timeout never grows",
        "each bulk link gets the same time; a large append never crosses a slow proxy",
        Change(BulkMonitor.check, "- link.stall_timeout_s = min(2 * link.stall_timeout_s, STALL_TIMEOUT_MAX_S)"),
        BULK,
        "test_a_slow_bulk_link_whose_progress_is_hidden_gets_through_and_is_not_interrupted_again",
    ),
    _plant(
        "stall timeout ignores the size",
        "the timeout doubles however little was sent; a series of losses stalls a partition for minutes",
        Change(
            BulkMonitor.check,
            """
            - if bulk.stalled_s >= min(link.stall_timeout_s, SLOWEST_DELAY_S + bulk.sent_bytes // SLOWEST_BYTES_PER_S):
            + if bulk.stalled_s >= link.stall_timeout_s:
            """,
        ),
        BULK,
        "test_after_many_losses_a_link_gets_only_the_time_that_its_bytes_could_need",
    ),
    _plant(
        "stall timeout never shrinks",
        "a lost bulk link lengthens the timeout for good; each loss stalls a partition for twice as long",
        Change(
            BulkMonitor.check,
            """
            - link.stall_timeout_s = min(max(STALL_TIMEOUT_S, 2 * bulk.longest_stall_s), STALL_TIMEOUT_MAX_S)
            + pass
            """,
        ),
        BULK,
        "test_a_loss_does_not_delay_the_notice_of_the_next",
    ),
    _plant(
        "kernel's progress ignored",
        "a link that is sending counts as stalled; large appends are sent several times",
        Returns(Traffic.is_draining, value=False),
        BULK,
        "test_a_slow_bulk_link_is_kept_while_the_kernel_sends",
    ),
    _plant(
        "acknowledgements ignored",
        "only a hello's answer shows that a bulk link moves; a busy link is dialled again",
        Change(BulkMonitor._time_stall, "- or any(progress.match > match for progress, match in awaited)"),
        BULK,
        "test_a_bulk_link_that_is_never_empty_is_kept_while_appends_are_acknowledged",
    ),
    _plant(
        "bulk link blamed for a pause",
        "a follower that does not run counts as a stalled link; a sound link is dialled again",
        Change(
            BulkMonitor._time_stall,
            "- elif any(progress.heard_us > self._checked_us for progress, _ in awaited):\n+ else:",
        ),
        BULK,
        "test_a_bulk_link_is_kept_while_its_follower_does_not_run",
    ),
    _plant(
        "bulk link blamed for a throttle",
        "no hello tests a link whose appends wait; a throttled learner's link is dialled again",
        Change(BulkMonitor._time_stall, "- if bulk.stalled_s == 1:\n+ if False:"),
        BULK,
        "test_a_bulk_link_is_kept_while_its_appends_wait_at_the_follower",
    ),
    _plant(
        "main route pushed out",
        "a route in use is as old as its handshake; closed bulk links push it out, and messages are lost",
        Returns(Peers.keep_route),
        BULK,
        "test_the_routes_of_closed_bulk_links_do_not_push_out_those_of_main_links",
    ),
    _plant(
        "stalled partition in sync",
        "followers are only compared with the commit index; all is well although no append is committed",
        Returns(InSyncReplicas._is_stalled, value=False),
        BULK,
        "test_no_node_says_for_ten_seconds_that_all_is_well_while_nothing_is_committed",
    ),
    _plant(
        "busy partition out of sync",
        "a partition with uncommitted entries counts as stalled; a loaded cluster is never well",
        Change(
            InSyncReplicas.sample,
            """
            - partition: 1 + (self._waits.get(partition, 0) if self._commits[partition][0] == raft.commit else 0)
            + partition: 1 + self._waits.get(partition, 0)
            """,
        ),
        BULK,
        "test_all_is_well_while_commits_are_seconds_late_but_go_on",
    ),
    _plant(
        "heartbeat timeout never grows",
        "each link gets the same heartbeat timeout; one with a longer round trip is dialled for ever",
        Returns(Links._choose_heartbeat_timeout),
        "node/network/test_transport.py",
        "test_a_link_whose_round_trip_is_longer_than_its_heartbeat_timeout_comes_to_last",
    ),
    _plant(
        "elections without backoff",
        "each election gets the same time; a majority with a slow link elects no leader",
        Change(ElectionTimer.voted, "- self._backoff = min(2 * self._backoff, BACKOFF_MAX)"),
        ELECTIONS,
        "test_two_of_three_elect_a_lasting_leader_over_a_slow_link",
    ),
    _plant(
        "no candidate yields",
        "both candidates of a split vote wait equally long; over a slow link they split it for minutes",
        Returns(ElectionTimer.yield_to_rival, value=False),
        ELECTIONS,
        "test_split_votes_end_although_the_delay_exceeds_the_spread_of_the_timeouts",
    ),
    _plant(
        "transfer needs a slow vote",
        "a leader behind a very slow link hands over to a node that needs its vote; the partition has no leader",
        Returns(needs_own_vote, value=False),
        "node/placement/test_slow_nodes.py",
        "test_a_leader_whose_vote_is_needed_hands_over_only_if_that_vote_would_come_in_time",
    ),
    _plant(
        "backoff outlasts its election",
        "a leader does not end the backoff; a split vote in the next failover costs up to eight timeouts",
        Returns(ElectionTimer.election_ended),
        ELECTIONS,
        "test_a_successful_election_ends_the_backoff",
    ),
    _plant(
        "new leader without a longer timeout",
        "a new leader steps down before its first answers can arrive; a majority with a slow link commits nothing",
        Returns(ElectionTimer.first_answers_us, 1_000_000),
        ELECTIONS,
        "test_two_of_three_elect_a_lasting_leader_over_a_slow_link",
    ),
    _plant(
        "new leader with an endless timeout",
        "a paused candidate waits twice its pause for answers; it leads that long without a majority",
        Returns(ElectionTimer.first_answers_us, 7_200_000_000),
        ELECTIONS,
        "test_a_candidate_that_was_paused_does_not_lead_for_long_without_a_majority",
    ),
    _plant(
        "leader's read at a follower",
        "a replica that does not lead answers a read for the leader; it lacks acknowledged events after a restart",
        Change(
            ClientProtocol._read,
            """
            - elif (message.fresh or message.leader_only) and not replica.leading:
            + elif message.fresh and not replica.leading:
            """,
        ),
        "node/partition/reads/test_leader_reads.py",
        "test_a_restarted_leader_refuses_a_read_that_is_only_for_the_leader",
    ),
    _plant(
        "probe taken for an answer",
        "a client keeps a connection on which the node hears nothing; its calls fail for five minutes",
        Returns(Connection.probed, value=True),
        CLIENT_LINKS,
        "test_a_link_on_which_the_node_hears_nothing_is_left",
    ),
    _plant(
        "upload's timeout never grows",
        "each connection of a client gets the same time to be heard; a large append never crosses a slow proxy",
        Change(Connection.probed, "- self._unheard_max_us *= 2"),
        CLIENT_LINKS,
        "test_an_append_whose_progress_a_proxy_hides_gets_through",
    ),
    _plant(
        "outdated endpoint kept",
        "a connection to a name's last endpoint ends the lookups; the client never finds a node that has moved",
        Returns(Sockets._is_unconfirmed, value=False),
        SOCKETS,
        "test_a_connection_to_the_last_address_ends_when_the_name_turns_out_to_lead_elsewhere",
    ),
    _plant(
        "last endpoint forgotten",
        "a client dials a name only after a lookup; without name servers it cannot reconnect",
        Change(Sockets._dial, "- if endpoint := self._last_endpoints.get(address):\n+ if endpoint := None:"),
        SOCKETS,
        "test_the_last_address_of_a_name_is_dialled_while_no_name_server_answers",
    ),
    _plant(
        "forgotten S3 connections reused",
        "a retry takes the next connection of the pool; a backup fails although new connections work",
        Returns(S3Repository._close_connections),
        "processes/backups/test_s3_services.py",
        "test_connections_that_a_proxy_has_forgotten_cost_one_attempt_at_most",
    ),
)
