"""The progress checker: what a cluster must do while the faults of `simulator.faults.slowness` last.

All other faults are healed first. In each *round*, every partition gets an append and a read. A round is good if by its
end the reads are answered, a subscriber has all that the leaders had at its start, a node with a slow disk has no
work that others could do, and one behind a slow link leads nothing and says why. Several rounds in a row must be good,
within a time limit. At no time may another node begin to call itself slow, or a slow one name the wrong cause.

A node notices a slow link by comparing it with its usual round trips. So the links are fast for a moment first, because
all nodes may have restarted while one was slow. They also stay fast until a recovered partition has its three voters.

If a node stays down, the majority needs the slow link. Then only this is demanded: every partition takes an append.
"""

from collections.abc import Iterator
from functools import partial

from rewind.core.base.requests import Call
from rewind.core.feed import Batch, SubscriptionState
from rewind.errors import RewindError
from rewind_node.state.slow_score import SLOW_US
from simulator.clients.workload import Workload
from simulator.convergence import unsettled
from simulator.faults import slowness
from simulator.faults.kinds import apply, heal_all
from simulator.faults.tolerance import may_lose
from simulator.findings import CONSUMER_BEHIND, NO_SERVICE, READS_STARVE, WORK_AT_SLOW_NODE, WRONGLY_SLOW, Finding
from simulator.host import Host
from simulator.network import QUEUE_US_MAX
from simulator.plan import Fault, Plan
from simulator.world import World

ROUND_US = 1_000_000
GOOD_ROUNDS = 2
HARMLESS_US = 6_000_000  # twice as long as a node needs to call itself slow in these runs
FEEDS = 2  # for each partition
# Restarts and elections (10 s), a context's lookup over a slow link (10 s), and a few of a feed's probes (7 s each).
LIMIT_US = 40_000_000
GROWN_US = 80_000_000  # After a recovery, the groups of a slow disk grow one after the other, each in 10 to 20 s.
ELECTED_US = 180_000_000  # Over the slowest link an election takes 15 s, and nearly every second one fails.


class Observer(slowness.ExtraClient):
    """A modest client, with subscriptions that consume at once."""

    def __init__(self, world: World) -> None:
        super().__init__(world, 0)
        self.positions: dict[tuple[int, SubscriptionState], int] = {}
        self.served_us: dict[int, int] = {}  # when each partition last answered a read

    def subscribe(self) -> None:
        """Subscribe to each partition separately, because such feeds stay at followers too."""
        whole = self.calls.subscribe(None, None, "", timeout=None).subscription()
        for partition in [*whole.positions] * FEEDS:
            subscription = SubscriptionState(whole.origin, {partition: 0}, whole.event_filter)
            subscription.consumer, self.positions[partition, subscription] = self, 0
            self.tell(partial(self.core.subscriptions.add, subscription))

    def answered(self, partition: int, read: Call) -> None:
        """Record the end of a read."""
        if read.error is None:
            self.served_us[partition] = self.world.now_us

    def put(self, batch: Batch) -> None:
        """Consume a batch."""
        self.positions[batch.feed.partition, batch.feed.subscription] = batch.through
        self.tell(partial(self.core.subscriptions.consumed, batch))

    def end(self, error: RewindError | None) -> None:
        """Fail the run, because nothing in it should end a subscription."""
        raise AssertionError(error)


def check_progress(world: World, plan: Plan, workload: Workload) -> list[Finding]:
    """Leave only the slowness in place, and return the findings of the last bad round if the time runs out."""
    faults = [fault for fault in plan.faults if fault.kind in slowness.SLOW_FAULTS]
    kinds = {fault.kind for fault in faults}
    slow_disks = [world.hosts[fault.nodes[0]] for fault in faults if fault.kind == slowness.DISK]
    slow_links = [world.hosts[fault.nodes[0]] for fault in faults if fault.kind in slowness.LINKS]
    heal_all(world)
    workload.resume()
    if slow_links:
        world.run_while(lambda: not all(map(_has_timed_its_links, slow_links)), world.now_us + LIMIT_US)
        world.run_while(lambda: any(map(_is_needed_until_a_group_grows, slow_links)), world.now_us + LIMIT_US)
    if slowness.DOWN in kinds:
        return _check_appends_end(world, faults, workload)
    for fault in faults:
        apply(world, fault)
    wrongly_slow = _watch_verdicts(world, slow_disks, slow_links)
    until_us = world.now_us + max(
        QUEUE_US_MAX if slowness.LINK in kinds else 0, HARMLESS_US if kinds & {slowness.BUSY, slowness.DISTANT} else 0
    )
    observer, limit_us, grown_us, good = Observer(world), world.now_us + LIMIT_US, world.now_us + GROWN_US, 0
    try:
        if not world.run_while(lambda: observer.calls is None, limit_us):
            return [Finding(NO_SERVICE, "a new client cannot open the default context")]
        observer.subscribe()
        while good < GOOD_ROUNDS or world.now_us < until_us:
            findings = [*_round(world, workload, observer), *_misplaced_work(world, slow_disks, slow_links)]
            if wrongly_slow:
                return wrongly_slow[:1]
            if world.now_us < grown_us and any(map(_is_only_voter, slow_disks)):
                limit_us = world.now_us + LIMIT_US
            if findings and world.now_us >= limit_us:
                return findings
            good = 0 if findings else good + 1
        return []
    finally:
        observer.stop()


def _has_timed_its_links(host: Host) -> bool:
    """Return whether a node has had a fast echo from each other node, and none is in the midst of a restart."""
    started = [each for each in host.world.hosts if each.starts and not each._retired]
    if host.node is None or any(not each.up or each._stopping.requested for each in started):
        return False
    others = [each.node_id for each in started if each is not host]
    return all((host.node.state.link_speed.shortest_us(each) or SLOW_US) < SLOW_US for each in others)


def _is_only_voter(host: Host) -> bool:
    """Return whether a node has a partition that it cannot hand over, as after a recovery."""
    groups = [replica.raft for replica in host.node.state.replicas.values()] if host.node else []
    return any([*voters] == [raft.replica] for raft in groups for voters in raft.membership.voter_sets)


def _is_needed_until_a_group_grows(host: Host) -> bool:
    """Return whether a node is one of fewer than three voters, and a learner is to join them, as after a recovery."""
    groups = [replica.raft for replica in host.node.state.replicas.values()] if host.node else []
    return any(
        raft.replica in voters and len(voters) < min(3, len(raft.membership.members))
        for raft in groups
        for voters in raft.membership.voter_sets
    )


def _check_appends_end(world: World, faults: list[Fault], workload: Workload) -> list[Finding]:
    """Slow a link down and crash a node, unless a partition then has no sound majority. Demand an append of each."""
    (down,) = (world.hosts[fault.nodes[0]] for fault in faults if fault.kind == slowness.DOWN)
    world.run_while(lambda: workload.busy or next(unsettled(world), None), world.now_us + LIMIT_US, ROUND_US // 4)
    for fault in faults:
        if fault.kind != slowness.DOWN or may_lose(world, down):
            apply(world, fault)
    probes = workload.probe(ELECTED_US)
    world.run_while(lambda: workload.busy, world.now_us + ELECTED_US)
    return [
        Finding(NO_SERVICE, f"partition {partition} took no append over a slow link while {down.name} was down")
        for partition in workload.unserved(probes)
    ]


def _watch_verdicts(world: World, slow_disks: list[Host], slow_links: list[Host]) -> list[Finding]:
    """Return a list that gets a finding whenever a node begins to call a sound disk or link slow."""
    findings: list[Finding] = []
    causes = {"this disk is much slower": slow_disks, "network link has become slow": slow_links}
    # Samples from before the healing may still complete a score.
    from_us = world.now_us + 2 * ROUND_US

    def listen(host: Host, event: str, _facts: object) -> None:
        if world.now_us >= from_us and any(text in event and host not in hosts for text, hosts in causes.items()):
            findings.append(Finding(WRONGLY_SLOW, f"{host.name} logs: {event}"))

    world.listeners.append(listen)
    return findings


def _round(world: World, workload: Workload, observer: Observer) -> Iterator[Finding]:
    heads = {each: workload.head(each, observer.calls.origin.context) or 0 for each in observer.calls.partitions}
    for partition in heads:
        observer.on_done(observer.read(partition, ROUND_US), partial(observer.answered, partition))
    workload.probe(ROUND_US)
    world.run_until(world.now_us + ROUND_US)
    for partition in heads:
        if observer.served_us.get(partition, -ROUND_US) < world.now_us - ROUND_US:
            yield Finding(READS_STARVE, f"partition {partition} has answered no read within {ROUND_US / 1e6} s")
    for (partition, _), position in observer.positions.items():
        if position < heads[partition]:
            yield Finding(CONSUMER_BEHIND, f"a feed of partition {partition} is at {position} of {heads[partition]}")


def _misplaced_work(world: World, slow_disks: list[Host], slow_links: list[Host]) -> Iterator[Finding]:
    for host in slow_disks:
        if host.node is not None and (host.node.leads or len(host.node.subscriptions)):
            text = f"{host.name} leads {host.node.leads} partitions and serves {len(host.node.subscriptions)} feeds"
            yield Finding(WORK_AT_SLOW_NODE, text)
    for host in world.hosts:
        if host.node is None:
            continue
        says_so = host.node.state.link_speed.is_slow
        if host in slow_links and (host.node.leads or not says_so):
            yield Finding(WORK_AT_SLOW_NODE, f"{host.name} leads {host.node.leads} partitions; slow link: {says_so}")
        elif says_so and host not in slow_links:
            yield Finding(WRONGLY_SLOW, f"{host.name} still says that its link is slow")
