"""The end of a run: all faults are healed, and the cluster must recover in bounded time.

Every call completes; every partition accepts an append; every remaining replica catches up with its leader, and again
after all its data was read; terms stop rising. Some plans keep a one-way cut, and the same must hold for all but the
two hosts at its ends. Finally the replicas' logs are read from their stores for the checker.
"""

import re
from collections.abc import Iterator

from histories.gone_before import NOT_GONE
from histories.logs import StoredLog, log_of_store, views_of
from histories.violations import Kind

from rewind.errors import ContextNotFound
from rewind_cluster.clock import CLOCK_AHEAD_MAX_US, microseconds
from rewind_cluster.names import CONTROL
from rewind_node.maintenance.deletion_progress import waiting_report
from rewind_node.partition.data_partition import DataPartition
from rewind_node.storage.base.layout import LOG_PREFIX, RAFT
from simulator.clients.workload import Workload
from simulator.convergence import unsettled
from simulator.deletions import plans as deletions
from simulator.faults.elastic import newest_map, settle_down
from simulator.faults.kinds import heal_all
from simulator.faults.limits import lift_limits
from simulator.faults.tolerance import is_lost, may_lose, partition_of
from simulator.findings import (
    CALL_NEVER_ENDS,
    CONSUMER_BEHIND,
    GROUP_BEHIND,
    NEVER_GONE,
    NEVER_WELL,
    NO_CATCH_UP,
    NO_SERVICE,
    SURPRISE,
    TERMS_RISE,
    UNSETTLED,
    Finding,
)
from simulator.health import attention, is_ready
from simulator.host import Host
from simulator.plan import Plan
from simulator.reverts import check_rejoining
from simulator.usage import check_usage
from simulator.world import World

# The longest timeout, 8 s, three times for an append that is made again twice, and once more to open the contexts.
CALLS_END_US = 40_000_000
# Supervisors' restarts (2 s), repeated connection requests (1 s), elections that split (2 s each); a repaired replica
# is reloaded and asks for everything. Calls, of which many wait for all that, took up to 3 s, and catching up 2 s.
SERVES_US = 10_000_000
CATCHES_UP_US = 15_000_000
# A feed that a kept cut leaves with a replica that stays behind asks after 10 s and waits 2 s; then it may come
# to one that hears no leader, and turns away from that after 3 s, or from one that says nothing.
CONSUMERS_ARRIVE_US = 25_000_000
# The lease of an owner that died last (5 s), by a slow clock, claims in flight (5 s), and an event that is
# worked on for 6 s, twice where its owner was to give it up meanwhile.
GROUPS_ARRIVE_US = 25_000_000
ORDERED_DELIVERY_US = 1_000_000  # with all leaders present and no other writes
MEMBERS_LEAVE_US = 10_000_000
# Until the last election that the healing calls for: five of the longest waits of a follower without a leader.
TERMS_SETTLE_US = 10_000_000
TERMS_WATCHED_US = 6_000_000  # three of them
SHORT_TERMS_WATCHED_US = 2_000_000  # one, in short runs
TERMS_POLL_US = 500_000
# Upgrades one after the other, some moves of each partition one after the other, hand-overs a second apart after 3 s.
SETTLES_US = 90_000_000
SETTLES_POLL_US = 1_000_000
WELL_US = 10_000_000  # a few reports, and the time for which a problem that is over may still be shown
WELL_POLL_US = 250_000
COMPACTS_US = 25_000_000  # This covers the interval between snapshots, and a repair that the compaction may set off.
GONE_US = 25_000_000
LAGGING_GROUP = re.compile(r"group (\S+) of context \S+ lags by")


class Verdict:
    """The last part of a run. `findings` holds what went wrong."""

    def __init__(self, world: World, plan: Plan, workload: Workload) -> None:
        self.findings: list[Finding] = []
        self._world = world
        self._plan = plan
        self._workload = workload
        self._terms_watched_us = SHORT_TERMS_WATCHED_US if plan.shape.short else TERMS_WATCHED_US
        self._cut_pair: set[int] = set()  # the hosts at the ends of the cut that is kept
        is_set_back = any(host.clock.jump_us for host in world.hosts)  # Healing it is a jump too.
        self._has_clock_jumped = is_set_back or any(fault.kind == "clock-jump" for fault in plan.faults)
        self._last_deletions: dict[int, int] = {}  # the newest deletion or watermark of each partition

    def reach(self) -> None:
        """Heal all faults and check that the cluster recovers."""
        world, plan = self._world, self._plan
        heal_all(world)
        self._workload.resume()
        if plan.kept_cut is not None:
            self._keep_cut(*(world.hosts[number] for number in plan.kept_cut))
        if not world.run_while(lambda: self._workload.busy, world.now_us + CALLS_END_US):
            left = ", ".join(self._workload.left())
            self._found(CALL_NEVER_ENDS, f"{CALLS_END_US // 1_000_000} s after everything was healed: {left}")
        lift_limits(world)
        self._see_service()
        if plan.shape.short:
            self._workload.hurry_consumers()  # while the cluster settles, which saves simulated time
        self.findings += check_rejoining(world)
        if plan.shape.elastic and not self._cut_pair:
            self._see_settling()
        self._see_catching_up()
        self._see_consumers()
        self._workload.audit()
        world.run_while(lambda: self._workload.busy, world.now_us + CALLS_END_US)
        self._scrub_unread_damage()
        self._see_catching_up()  # again: replicas that the audit found damaged are being repaired
        if plan.shape.profile != deletions.PROFILE:
            self._see_terms()
        elif deletions.waits_until_gone(plan.seed, plan.shape):
            self._see_deletions_gone()
        if plan.shape.elastic:
            self._see_health()
            self._see_deleted_contexts()
            # A move may have begun meanwhile. The copy of a compacted log has no state to compare until it is complete.
            world.run_while(self._has_incomplete_replica, world.now_us + CATCHES_UP_US)
        for surprise in self._workload.records.surprises:
            self._found(SURPRISE, surprise)
        self._see_compactions()
        self.findings += check_usage(world, self._workload.records)
        if self._world.gone_checker.problem:
            self._found(NOT_GONE, self._world.gone_checker.problem)

    def _scrub_unread_damage(self) -> None:
        """Start the scrub early if all logs of a partition have unread corruption, so that `logs` has one to check."""
        world = self._world
        for partition in range(self._plan.shape.partitions + 1):
            hosts = [host for host in world.hosts if world.replica(host, partition)]
            if hosts and all(partition in _corrupt_logs(host) for host in hosts):
                for host in hosts:
                    host.node.scrub.due_us = 0
                world.run_while(lambda: any(map(_corrupt_logs, world.hosts)), world.now_us + CATCHES_UP_US)

    def _has_incomplete_replica(self) -> bool:
        nodes = (host.node for host in self._world.hosts if host.node is not None)
        return any(not replica.is_complete for node in nodes for replica in node.state.replicas.values())

    def _see_compactions(self) -> None:
        """Check that every replica compacts all that was deleted, and report what the checks of the whole run found."""
        world, checker = self._world, self._world.compaction_checker
        if not world.run_while(lambda: next(self._uncompacted(), None), world.now_us + COMPACTS_US, WELL_POLL_US):
            for text in self._uncompacted():
                self._found(NO_CATCH_UP, f"{text}, {COMPACTS_US // 1_000_000} s after the cluster had settled")
        for host in world.hosts:
            world.check_compactions(host, always=True)
        if checker.compactions:
            world.tally["compactions"] = checker.compactions
        for kind, text in checker.problems.items():
            self._found(kind, text)

    def _see_deletions_gone(self) -> None:
        """Check that `gone_before` passes all deletions so far. `GoneChecker` searches the disks as it does."""
        world = self._world
        now = max(host.node.state.clock.latest for host in world.hosts if host.node is not None)

        def waiting() -> Iterator[str]:
            for partition in range(1, self._plan.shape.partitions + 1):
                leader = world.leader(partition)
                report = leader and waiting_report(leader.node.state, world.replica(leader, partition))
                if leader is None or (report and report.since <= now):
                    yield f"partition {partition} reports {report}"

        if not world.run_while(lambda: next(waiting(), None), world.now_us + GONE_US, WELL_POLL_US):
            for text in waiting():
                self._found(NEVER_GONE, f"{text}, {GONE_US // 1_000_000} s after all replicas had caught up")

    def _uncompacted(self) -> Iterator[str]:
        """Yield the voters that have not compacted the deletions that were applied when this was first called."""
        for partition in range(1, self._plan.shape.partitions + 1):
            leader = self._world.leader(partition)
            leading = self._world.replica(leader, partition) if leader is not None else None
            if leader is None or not isinstance(leading, DataPartition):
                continue
            deleted = self._last_deletions.setdefault(partition, leading.index.snapshots.row.last_deletion)
            for host in self._world.hosts:
                replica = self._world.replica(host, partition)
                is_member = replica is not None and replica.raft.replica in leading.raft.membership.voters
                if replica and is_member and replica.compacted < deleted and not self._is_cut_off(host, leader):
                    yield f"partition {partition} on {host.name} has not compacted the deletion at {deleted}"

    def _keep_cut(self, sender: Host, receiver: Host) -> None:
        """Keep a one-way cut, if the cluster must tolerate it.

        It need not before the bootstrap, which needs all seeds, nor if a partition has no majority without one of the
        two hosts.
        """
        world = self._world
        bootstrapped = all(
            host.node is not None and host.node.state.bootstrap_record is not None
            for host in world.hosts
            if host.is_seed
        )
        if bootstrapped and may_lose(world, sender) and may_lose(world, receiver):
            world.note("kept-cut", sender=sender.name, receiver=receiver.name)
            world.network.cut(sender, receiver)
            self._cut_pair = {sender.number, receiver.number}
        else:
            world.note("left-out", fault="kept-cut", why="the cluster may need both hosts")

    def _found(self, kind: str, text: str) -> None:
        self.findings.append(Finding(kind, text))

    # The cluster serves.

    def _see_service(self) -> None:
        probes = self._workload.probe(SERVES_US)
        self._world.run_while(lambda: self._workload.busy, self._world.now_us + 2 * SERVES_US)
        for partition in self._workload.unserved(probes):
            limit_s = SERVES_US // 1_000_000
            self._found(NO_SERVICE, f"partition {partition} took no fresh append within {limit_s} s of healing")

    # The cluster converges.

    def _see_settling(self) -> None:
        world, limit_us = self._world, self._world.now_us + SETTLES_US
        while next(unsettled(world), None) and world.now_us < limit_us:
            settle_down(world)
            if world.now_us >= limit_us - SETTLES_US // 2:
                self._scrub_before_a_disk_is_replaced()
            world.run_while(lambda: next(unsettled(world), None), world.now_us + SETTLES_POLL_US, WELL_POLL_US)
        for text in unsettled(world):
            self._found(UNSETTLED, f"{text}, {SETTLES_US // 1_000_000} s after the cluster served again")

    def _scrub_before_a_disk_is_replaced(self) -> None:
        """Start the scrub early, because `settle_down` replaces no disk while another has unread corruption."""
        hosts = [host for host in self._world.hosts if host.node is not None]
        if any(is_lost(host, CONTROL) for host in hosts):
            for host in hosts:
                if host.engine.damaged_rows():
                    host.node.scrub.due_us = 0

    # Its nodes report health.

    def _see_health(self) -> None:
        world = self._world
        if self._cut_pair:
            world.network.heal_all_cuts()
            self._cut_pair = set()
            self._see_settling()
            self._see_catching_up()
        elif next(unsettled(world), None) and not self.findings:
            self._see_settling()  # the audit has found damage
        if not world.run_while(lambda: next(self._unwell(), None), world.now_us + WELL_US, WELL_POLL_US):
            for text in self._unwell():
                self._found(NEVER_WELL, f"{text}, {WELL_US // 1_000_000} s after the cluster had settled")

    def _unwell(self) -> Iterator[str]:
        """Yield the members that are not ready or report a problem."""
        cluster_map = newest_map(self._world)
        if cluster_map is None:
            yield "partition 0 has no leader"
            return
        for host in self._world.hosts:
            if host.node is None or host.node_id not in cluster_map.nodes:
                continue
            lines = attention(host)
            # Timestamps never go back, so a warning about those that a clock jump has left ahead is right and stays.
            if microseconds(host.node.state.clock.latest) > host.clock.wall_us(self._world.now_us) + CLOCK_AHEAD_MAX_US:
                lines = [line for line in lines if "event timestamps are" not in line]
            if self._has_clock_jumped:  # Retention by age then pauses for an hour, and the status says so.
                lines = [line for line in lines if "its clock has jumped forward" not in line]
            # A group that an earlier generation has left behind has no members, so it does lag.
            own = {each.arguments["group"] for each in self._plan.operations if each.kind == "join"}
            lines = [line for line in lines if not (found := LAGGING_GROUP.search(line)) or found[1] in own]
            if lines:
                yield f"{host.name} reports {lines}"
            elif not is_ready(host):
                yield f"{host.name} is not ready"

    def _see_deleted_contexts(self) -> None:
        """Append to each context whose deletion was acknowledged: by now every node has heard of it."""
        world, deadline_us = self._world, self._world.now_us + CALLS_END_US
        appends = self._workload.append_to_deleted_contexts()
        world.run_while(lambda: any(each.result is None and each.error is None for each in appends), deadline_us)
        for append in appends:
            if not isinstance(append.error, ContextNotFound):
                answer = append.error or append.result
                self._found(Kind.CONTEXT, f"an append to the deleted context {append.origin.context} got {answer!r}")

    # Its replicas catch up.

    def _see_catching_up(self) -> None:
        if self._world.run_while(lambda: next(self._behind(), None), self._world.now_us + CATCHES_UP_US):
            return
        for text in self._behind():
            self._found(NO_CATCH_UP, f"{text}, {CATCHES_UP_US // 1_000_000} s after the cluster served again")

    def _behind(self) -> Iterator[str]:
        for partition in range(self._plan.shape.partitions + 1):
            leader = self._world.leader(partition)
            replica = self._world.replica(leader, partition) if leader is not None else None
            if leader is None or replica is None:
                yield f"partition {partition} has no leader"
                continue
            raft = replica.raft
            if replica.applied < raft.log.last_index:
                applied = f"{replica.applied} of {raft.log.last_index}"
                yield f"partition {partition}: its leader {leader.name} has applied {applied}"
            if partition == CONTROL:
                yield from self._moved_unnoticed(leader)
            nodes = [member.node for member in raft.membership.members.values()]
            for host in self._world.hosts:
                left = host.node_id in nodes and not _is_lost(host, partition)
                if left and not self._is_cut_off(host, leader):
                    yield from self._behind_leader(host, partition, raft.commit)

    def _behind_leader(self, host: Host, partition: int, commit: int) -> Iterator[str]:
        where = f"partition {partition} on {host.name}"
        replica = self._world.replica(host, partition)
        if replica is None:
            yield f"{where} is not in service"
        elif replica.damage is not None or replica.raft.quarantined:
            yield f"{where} is under quarantine: {replica.damage}"
        elif replica.applied < commit:
            yield f"{where} has applied {replica.applied} of {commit}"

    def _moved_unnoticed(self, leader: Host) -> Iterator[str]:
        """Yield the hosts whose address in the map is outdated."""
        assert leader.node is not None
        assert leader.node.state.map is not None
        for host in self._world.hosts:
            known = leader.node.state.map.nodes.get(host.node_id)
            if known is not None and known.address != host.address and not self._is_cut_off(host, leader):
                yield f"the map has {host.name} at {known.address}, and it is at {host.address}"

    def _is_cut_off(self, host: Host, leader: Host) -> bool:
        return {host.number, leader.number} == self._cut_pair

    # Its consumers get everything.

    def _see_consumers(self) -> None:
        world, workload = self._world, self._workload
        workload.hurry_consumers()
        if not world.run_while(lambda: next(workload.consumers_behind(), None), world.now_us + CONSUMERS_ARRIVE_US):
            limit_s = CONSUMERS_ARRIVE_US // 1_000_000
            for text in workload.consumers_behind():
                self._found(CONSUMER_BEHIND, f"{text}, {limit_s} s after all replicas had caught up")
        elif workload.ordered_subscribers and not self._cut_pair:
            self._check_ordered_delivery()
        if not world.run_while(lambda: next(workload.groups_behind(), None), world.now_us + GROUPS_ARRIVE_US):
            limit_s = GROUPS_ARRIVE_US // 1_000_000
            for text in workload.groups_behind():
                self._found(GROUP_BEHIND, f"{text}, {limit_s} s after all other consumers had come to the end")
        workload.end_consumers()
        if not world.run_while(lambda: next(workload.members_leaving(), None), world.now_us + MEMBERS_LEAVE_US):
            for text in workload.members_leaving():
                self._found(CALL_NEVER_ENDS, f"{text} within {MEMBERS_LEAVE_US // 1_000_000} s")

    def _check_ordered_delivery(self) -> None:
        """Append to one partition: the idle ones must not keep its event from ordered subscriptions."""
        world, workload = self._world, self._workload
        subscribers = workload.ordered_subscribers
        workload.probe(SERVES_US, [1])
        world.run_while(lambda: workload.busy, world.now_us + 2 * SERVES_US)
        world.run_while(lambda: next(workload.consumers_behind(subscribers), None), world.now_us + ORDERED_DELIVERY_US)
        for text in workload.consumers_behind(subscribers):
            self._found(CONSUMER_BEHIND, f"{text}, a second after the last append")

    # Its terms no longer rise.

    def _see_terms(self) -> None:
        """Check that terms stop rising within the time limit."""
        limit_us = self._world.now_us + TERMS_SETTLE_US
        while (risen := self._watch_terms()) and self._world.now_us <= limit_us:
            pass
        for partition, (before, term) in risen.items():
            text = f"from {before} to {term} in {self._terms_watched_us // 1_000_000} quiet seconds"
            self._found(TERMS_RISE, f"partition {partition}: {text}")

    def _watch_terms(self) -> dict[int, tuple[int, int]]:
        """Let time pass as long as no term rises, and return those that have: from what to what."""
        before, until_us = self._terms(), self._world.now_us + self._terms_watched_us
        risen: dict[int, tuple[int, int]] = {}
        while not risen and self._world.now_us < until_us:
            self._world.run_until(self._world.now_us + TERMS_POLL_US)
            risen = {each: (before[each], term) for each, term in self._terms().items() if term != before[each]}
        return risen

    def _terms(self) -> dict[int, int]:
        terms = dict.fromkeys(range(self._plan.shape.partitions + 1), 0)
        for host in self._world.hosts:
            for partition in terms:
                replica = self._world.replica(host, partition)
                if replica is not None:
                    terms[partition] = max(terms[partition], replica.raft.term)
        return terms

    # The content of its replicas.

    def logs(self) -> list[StoredLog]:
        """Return the final logs of all replicas, partition 0 included.

        A log with undetected corruption is left out, because the guarantee is only that corrupt entries are not served.
        """
        logs = []
        for host in self._world.hosts:
            hidden = _corrupt_logs(host)
            for partition, replica in sorted(host.node.state.replicas.items() if host.node is not None else ()):
                if partition not in hidden:
                    originals = self._world.uncompacted.of(partition).originals
                    log = log_of_store(replica.store, partition, host.name, replica.applied, originals)
                    if isinstance(replica, DataPartition):
                        log.groups = views_of(replica.index.groups)
                        log.marks = {
                            (context, name): value
                            for context in {entry.context for entry in log.entries}
                            for name, value in replica.index.marks.of(context).items()
                        }
                    logs.append(log)
        return logs


def _corrupt_logs(host: Host) -> set[int]:
    return {partition_of(flip) for flip in host.engine.damaged_rows() if flip.table.startswith(LOG_PREFIX)}


def _is_lost(host: Host, partition: int) -> bool:
    """Return whether a replica's term or vote is corrupt, so that it must never vote or serve again."""
    return any(flip.table == RAFT and partition_of(flip) == partition for flip in host.engine.damaged_rows())
