"""Bulk links that pass nothing are dialled again, and those that are slow or whose follower is busy are left alone."""

from collections import Counter, deque

import pytest
from raw_protocol.appends import AppendPart, AppendRequest

from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.peer_messages import PEER_CODEC, PeerHello
from rewind_cluster.raft.messages import Append
from rewind_cluster.raft.raft import Raft
from rewind_cluster.util.traffic import Traffic
from rewind_node.core.steady import SteadyReplicas
from rewind_node.health.status import status
from rewind_node.network import bulk_monitor, peers
from rewind_node.network.bulk_monitor import IDLE_S
from rewind_node.network.frames import BULK_SUFFIX
from rewind_node.network.peers import BULK_BYTES, STALL_TIMEOUT_S

STREAM = "order-1"
SECOND = 1000  # turns


class Proxy:
    """A proxy for the bulk links. It can lose them, and make their large messages take time."""

    def __init__(self, cluster):
        self.lost = set()  # routes
        self.losses = 0  # Of the connections to each address, so many are lost in a large message.
        self.large_ms = 0
        self.large_sent = 0
        self._cluster = cluster
        self._lost_by_address = Counter()
        self._queues = {}  # by route: when each message arrives, and what it is
        self._send, self._turn = cluster.send_link, cluster._turn
        cluster.send_link, cluster._turn = self._send_link, self._carry
        cluster.skips_idle_time = False

    def _send_link(self, host, address, frames):
        route = self._cluster.route_of(host, address)
        if not address.endswith(BULK_SUFFIX):
            self._send(host, address, frames)
            return
        is_large = sum(map(len, frames)) > BULK_BYTES
        self.large_sent += is_large
        if is_large and route not in self.lost and self._lost_by_address[address] < self.losses:
            self._lost_by_address[address] += 1
            self.lost.add(route)
        if route not in self.lost:
            queue = self._queues.setdefault(route, deque())
            free_us = queue[-1][0] if queue else self._cluster.now_us
            queue.append((free_us + is_large * self.large_ms * 1000, host, address, frames))

    def _carry(self, *, first):
        for route, queue in self._queues.items():
            while queue and queue[0][0] <= self._cluster.now_us:
                _, host, address, frames = queue.popleft()
                if self._cluster.route_of(host, address) == route:
                    self._send(host, address, frames)
        self._turn(first=first)


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster(3, partitions=1).start()
    cluster.until(lambda: all(map(is_well, cluster.hosts)))
    return cluster


@pytest.fixture
def proxy(cluster):
    return Proxy(cluster)


@pytest.fixture
def client(cluster):
    client = cluster.client()
    client.session(1)
    cluster.turns(SECOND // 2)  # A deferred follower catches up.
    return client


@pytest.fixture
def large(named):
    return named("x" * 2 * BULK_BYTES)


def is_well(host):
    return status(host.state)["well"]


def send(client, events):
    """Send an append, and return a function that says whether it is committed."""
    leader, sequence = client.cluster.leader(1), client.sequences[1] + 1
    client.sequences[1] = sequence
    client.send_append(leader, 1, [AppendRequest(sequence, False, (AppendPart(STREAM, -1, events),))])
    client.cluster.turns(1)
    raft = leader.state.replicas[1].raft
    index = raft.log.last_index
    return lambda: raft.commit >= index


def bulk_addresses(host):
    return [address for address in host.state.peers.dialled if address.endswith(BULK_SUFFIX)]


def redials(cluster):
    return sum(host.state.metrics.peer_disconnects for host in cluster.hosts)


def test_a_bulk_link_closes_once_appends_are_small_again(cluster, client, large, named):
    client.append(STREAM, large)
    assert bulk_addresses(cluster.leader(1))

    for number in range(4 * (IDLE_S + 2)):
        assert client.append(STREAM, named(f"{number}"))[0] == Code.OK
        cluster.turns(SECOND // 4)

    assert bulk_addresses(cluster.leader(1)) == []
    assert client.append(STREAM, large)[0] == Code.OK
    assert redials(cluster) == 0


def test_a_bulk_link_that_is_needed_in_the_turn_in_which_it_closes_keeps_its_handshake(cluster, client, large):
    client.append(STREAM, large)
    own = cluster.leader(1).state.peers
    link = next(link for link in own.links.values() if link.bulk)

    own.close_unused_bulk(link)

    assert own.open_bulk(link).node is not None


def test_the_routes_of_closed_bulk_links_do_not_push_out_those_of_main_links(cluster, client, large, monkeypatch):
    leader = cluster.leader(1)
    follower = next(host for host in cluster.hosts if host is not leader)
    main_routes = set(follower.state.peers.routes)
    monkeypatch.setattr(peers, "ROUTES_MAX", len(main_routes) + 1)

    for _ in range(2):
        client.append(STREAM, large)
        cluster.until(lambda: not main_routes <= follower.state.peers.routes.keys() or not bulk_addresses(leader))

        assert main_routes <= follower.state.peers.routes.keys()


@pytest.mark.parametrize("is_idle", [True, False], ids=["idle", "in a message"])
def test_a_lost_bulk_link_is_dialled_again_without_an_election(cluster, client, proxy, large, named, is_idle):
    leader = cluster.leader(1)
    term = leader.state.replicas[1].raft.term
    client.append(STREAM, large)
    cluster.turns(SECOND // 2)
    proxy.lost = {cluster.route_of(leader, address) for address in bulk_addresses(leader) if is_idle}
    proxy.losses = int(not is_idle)

    cluster.until(send(client, named("small") if is_idle else large), (STALL_TIMEOUT_S + 2) * SECOND)

    assert redials(cluster) == 2
    assert leader.state.replicas[1].raft.led_term == term


def test_a_slow_bulk_link_whose_progress_is_hidden_gets_through_and_is_not_interrupted_again(
    cluster, client, proxy, large
):
    proxy.large_ms = (STALL_TIMEOUT_S + 3) * SECOND
    cluster.until(send(client, large))
    cluster.until(lambda: not bulk_addresses(cluster.leader(1)))
    assert redials(cluster) == 2

    cluster.until(send(client, large))

    assert redials(cluster) == 2


def test_a_loss_does_not_delay_the_notice_of_the_next(cluster, client, proxy, large):
    proxy.losses = 1
    cluster.until(send(client, large))
    cluster.turns(2 * SECOND)
    proxy.losses = 2

    cluster.until(send(client, large), (STALL_TIMEOUT_S + 2) * SECOND)


def test_after_many_losses_a_link_gets_only_the_time_that_its_bytes_could_need(
    cluster, client, proxy, large, monkeypatch
):
    monkeypatch.setattr(bulk_monitor, "SLOWEST_DELAY_S", 1)
    monkeypatch.setattr(bulk_monitor, "SLOWEST_BYTES_PER_S", BULK_BYTES // 2)
    for link in cluster.leader(1).state.peers.links.values():
        link.stall_timeout_s = bulk_monitor.STALL_TIMEOUT_MAX_S
    proxy.losses = 1

    is_committed = send(client, large)
    cluster.turns(4 * SECOND)

    assert redials(cluster) == 0
    cluster.until(is_committed, 4 * SECOND)


def test_a_slow_bulk_link_is_kept_while_the_kernel_sends(cluster, client, proxy, large):
    proxy.large_ms = 3 * STALL_TIMEOUT_S * SECOND
    cluster.leader(1).state.peers.traffic = lambda _: Traffic(0, 0, cluster.now_us // 100, is_jammed=True)

    cluster.until(send(client, large))

    assert proxy.large_sent == 2


def test_a_bulk_link_that_is_never_empty_is_kept_while_appends_are_acknowledged(cluster, client, proxy, large):
    proxy.large_ms = 2 * SECOND + SECOND // 2

    cluster.until([send(client, large) for _ in range(5)][-1])

    assert redials(cluster) == 0


def test_a_bulk_link_is_kept_while_its_follower_does_not_run(cluster, client, large):
    client.append(STREAM, large)
    cluster.turns(SECOND // 2)
    next(host for host in cluster.hosts if host is not cluster.leader(1)).paused = True

    client.append(STREAM, large)
    cluster.turns((STALL_TIMEOUT_S + 2) * SECOND)

    assert redials(cluster) == 0


def test_a_bulk_link_is_kept_while_its_appends_wait_at_the_follower(cluster, client, large, monkeypatch):
    step, send_link, hellos = Raft.step, cluster.send_link, []

    def count_hellos(host, address, frames):
        hellos.append(type(PEER_CODEC.decode(frames[0], 1 << 20)) is PeerHello)
        send_link(host, address, frames)

    cluster.send_link = count_hellos
    monkeypatch.setattr(SteadyReplicas, "step", lambda _, __, envelopes: envelopes)
    monkeypatch.setattr(Raft, "step", lambda raft, it, now_us: type(it.message) is Append or step(raft, it, now_us))

    send(client, large)
    cluster.turns((STALL_TIMEOUT_S + 4) * SECOND)

    assert redials(cluster) == 0
    assert sum(hellos) > 2


def test_no_node_says_for_ten_seconds_that_all_is_well_while_nothing_is_committed(cluster, client, proxy, large):
    proxy.large_ms = 60 * SECOND
    cluster.leader(1).state.peers.traffic = lambda _: Traffic(0, 0, cluster.now_us // 100, is_jammed=True)

    is_committed = send(client, large)
    cluster.turns(9 * SECOND)

    assert not is_committed()
    assert all("is not in sync in partition 1" in "".join(status(host.state)["attention"]) for host in cluster.hosts)


def test_all_is_well_while_commits_are_seconds_late_but_go_on(cluster, client, proxy, large):
    proxy.large_ms = 2 * SECOND

    is_committed = [send(client, large) for _ in range(6)][-1]

    while not is_committed():
        cluster.turns(SECOND // 4)
        assert all(map(is_well, cluster.hosts))
