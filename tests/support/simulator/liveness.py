"""The progress checker: what a cluster must do while the faults of `simulator.faults.slowness` last.

All other faults are healed first. In each *round*, every partition gets an append and a read. A round is good if by its
end the reads are answered, a subscriber has all that the leaders had at its start, and a node with a slow disk has no
work that others could do. Several rounds in a row must be good, within a time limit.

A leader behind a slow link keeps its partitions. Their reads must be served too, but may wait for that link.
"""

from collections.abc import Iterator
from functools import partial

from rewind.core.base.requests import Call
from rewind.core.feed import Batch, SubscriptionState
from rewind.errors import RewindError
from simulator.clients.workload import Workload
from simulator.faults import slowness
from simulator.faults.kinds import apply, heal_all
from simulator.findings import CONSUMER_BEHIND, NO_SERVICE, READS_STARVE, WORK_AT_SLOW_NODE, Finding
from simulator.host import Host
from simulator.network import QUEUE_US_MAX
from simulator.plan import Plan
from simulator.world import World

ROUND_US = 1_000_000
GOOD_ROUNDS = 2
SLOW_READ_US = 2 * QUEUE_US_MAX + 2 * ROUND_US  # the read-index round under way, and the read's own
FEEDS = 2  # for each partition
# Restarts and elections (10 s), a context's lookup over a slow link (10 s), and a few of a feed's probes (7 s each).
LIMIT_US = 40_000_000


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
    queues = dict(world.network.queueing_since_us)
    heal_all(world)
    workload.resume()
    for fault in faults:
        apply(world, fault)
    world.network.queueing_since_us.update(queues)
    queues_full_us = max((since_us + QUEUE_US_MAX for since_us in queues.values()), default=0)
    slow_disks = [world.hosts[fault.nodes[0]] for fault in faults if fault.kind == slowness.DISK]
    observer, limit_us, good = Observer(world), world.now_us + LIMIT_US, 0
    try:
        if not world.run_while(lambda: observer.calls is None, limit_us):
            return [Finding(NO_SERVICE, "a new client cannot open the default context")]
        observer.subscribe()
        while good < GOOD_ROUNDS or world.now_us < queues_full_us:
            findings = list(_round(world, workload, observer, slow_disks))
            if findings and world.now_us >= limit_us:
                return findings
            good = 0 if findings else good + 1
        return []
    finally:
        observer.stop()


def _round(world: World, workload: Workload, observer: Observer, slow_disks: list[Host]) -> Iterator[Finding]:
    heads = {each: workload.head(each, observer.calls.origin.context) or 0 for each in observer.calls.partitions}
    slow_links = world.network.queueing_since_us
    timeouts_us = {each: SLOW_READ_US if world.leader(each) in slow_links else ROUND_US for each in heads}
    for partition, timeout_us in timeouts_us.items():
        observer.on_done(observer.read(partition, timeout_us), partial(observer.answered, partition))
    workload.probe(ROUND_US)
    world.run_until(world.now_us + ROUND_US)
    for partition, timeout_us in timeouts_us.items():
        if observer.served_us.get(partition, -timeout_us) < world.now_us - timeout_us:
            yield Finding(READS_STARVE, f"partition {partition} has answered no read within {timeout_us / 1e6} s")
    for (partition, _), position in observer.positions.items():
        if position < heads[partition]:
            yield Finding(CONSUMER_BEHIND, f"a feed of partition {partition} is at {position} of {heads[partition]}")
    for host in slow_disks:
        if host.node is not None and (host.node.leads or len(host.node.subscriptions)):
            text = f"{host.name} leads {host.node.leads} partitions and serves {len(host.node.subscriptions)} feeds"
            yield Finding(WORK_AT_SLOW_NODE, text)
