"""A running reader of lost events gets an error, and no other reader does. Nodes and client run in simulated time."""

from contextlib import nullcontext
from functools import partial
from random import Random

import pytest
from node_cores.shared_world import TIMEOUT_US, SharedWorld
from simulator.disk import Stopwatch
from simulator.short_timeouts import frequent_deletions

from rewind import ANY, ContextNotFound, EventsLost
from rewind.cli.cluster_operator import Operation, _operate
from rewind.core.base.request_types import find_context, set_retention
from rewind.core.feed import PartitionFeed
from rewind.core.groups.deliveries import Deliveries
from rewind.core.subscriptions import Subscriptions

pytestmark = pytest.mark.usefixtures("quiet_logs")

SECOND_US = 1_000_000
LOST = 5  # events
WRITER, READERS = range(2)  # client machines


class Subscriber:
    """A subscription. `positions` are those of the events that it has got."""

    def __init__(self, world, types=None):
        self.positions, self.error = [], None
        machine = world.clients[READERS]
        self.state = machine.calls.subscribe(None, types, "", None).subscription()
        self.state.consumer = self
        machine.tell(partial(machine.core.subscriptions.add, self.state))

    def put(self, batch):
        self.positions += [event.position for event in batch.rows.events()]

    def end(self, error):
        self.error = error


class Member:
    """A member of the group `mailer`. It acknowledges what it gets, unless `is_slow`."""

    def __init__(self, world, machine=None):
        self.positions, self.is_slow, self._world, self._held = [], False, world, []
        self._machine = machine = machine or world.clients[READERS]
        joining = machine.calls.group("mailer", 5, None, None, "", None)
        changed = partial(world.at, 0, self.work)
        self.deliveries = Deliveries(nullcontext(), lambda: machine.monotonic_us, changed, machine.tell, lambda: None)
        machine.tell(partial(machine.core.groups.join, joining.resolved_spec(), self.deliveries))

    @property
    def error(self):
        return self.deliveries.error

    def work(self):
        while not self._machine.paused and (held := self.deliveries.take()):
            self.positions.append(held.position)
            self._held.append(held)
        while self._held and not self.is_slow:
            self.deliveries.ack(self._held.pop(0), 1)


def write(world, count):
    """Append events, each to a stream of its own, and return the last position."""
    for _ in range(count):
        position = world.append(f"s{world.events}").result.position
    return position


def take_snapshots(world):
    world.wait(SECOND_US)
    return {host: host.engine.copy(Random(1), Stopwatch(), world.now_us) for host in world.hosts if host.up}


def go_back(world, snapshots):
    """Put all nodes back, and restart the writer. The reader's machine is paused until it is resumed."""
    world.clients[READERS].pause(1000 * SECOND_US)
    for host, disk in snapshots.items():
        host.crash()
        host.engine.overwrite_with(disk)
    for host in snapshots:
        host.start()
    world.clients[WRITER].restart()
    world.clients[WRITER].connect()
    world.until(world.serves)


@pytest.fixture
def world():
    return SharedWorld(clients=2, nodes=1, replication_factor=1)


@pytest.mark.parametrize("passed", [0, LOST, 2 * LOST], ids=["behind", "level", "passed"])
@pytest.mark.parametrize("kind", [Subscriber, Member])
def test_a_reader_of_lost_events_gets_an_error_and_no_later_event(world, kind, passed):
    reader = kind(world)
    world.until(lambda: reader.positions)
    snapshots = take_snapshots(world)
    seen = write(world, LOST)
    world.until(lambda: seen in reader.positions)
    go_back(world, snapshots)
    if passed:
        write(world, passed)

    world.clients[READERS].resume()
    world.until(lambda: reader.error, 10 * SECOND_US)

    assert isinstance(reader.error, EventsLost)
    assert f"up to position {seen} of partition 1" in str(reader.error)
    assert reader.positions == list(range(1, seen + 1))


@pytest.mark.parametrize("kind", [Subscriber, Member])
def test_a_reader_gets_the_error_although_it_knows_a_leader_of_a_higher_term(kind):
    world = SharedWorld(clients=2)
    reader, snapshots = kind(world), take_snapshots(world)
    for _ in range(3):
        (former := world.leads(1)).crash()
        world.until(lambda: world.leader(1))
        former.start()
        seen = write(world, 1)
        world.wait(SECOND_US)
    world.until(lambda: seen in reader.positions)
    world.clients[READERS].start(world.clients[READERS].calls.append("s", world.event(), ANY, None))
    world.wait(SECOND_US)
    snapshots.pop(absent := world.leads(1))
    absent.crash()
    go_back(world, snapshots)
    assert world.clients[READERS].core.routing.leader(1).term > world.replica(world.leads(1), 1).raft.term

    world.clients[READERS].resume()
    world.until(lambda: reader.error, 30 * SECOND_US)

    assert isinstance(reader.error, EventsLost)


def test_a_replica_that_catches_up_to_exactly_the_seen_position_compares_it(world, monkeypatch):
    reader, snapshots = Subscriber(world), take_snapshots(world)
    seen = write(world, LOST)
    world.until(lambda: seen in reader.positions)
    go_back(world, snapshots)
    monkeypatch.setattr(Subscriptions, "_probe", lambda *_: None)  # as if the leader had that position already
    world.clients[READERS].resume()
    (feed,) = world.clients[READERS].core.subscriptions.active[reader.state]
    world.until(lambda: feed.behind_us, poll_us=1000)

    assert write(world, LOST) == seen
    world.until(lambda: reader.error, 10 * SECOND_US)

    assert isinstance(reader.error, EventsLost)


@pytest.mark.parametrize("kind", [Subscriber, Member])
def test_a_reader_whose_whole_context_is_lost_gets_an_error(world, kind):
    snapshots = take_snapshots(world)
    calls, machine = world.create("later"), world.clients[READERS]
    machine.calls.open_context(world.result(world.begun(find_context("later", TIMEOUT_US))), machine.core.cluster_id)
    reader = kind(world)
    world.result(world.write(calls=calls))
    world.until(lambda: reader.positions)
    go_back(world, snapshots)

    machine.resume()
    world.until(lambda: reader.error, 10 * SECOND_US)

    assert isinstance(reader.error, ContextNotFound)
    assert "disks were put back" in str(reader.error)


def test_a_filtered_subscription_that_has_passed_lost_events_without_a_match_gets_the_error(world):
    reader = Subscriber(world, types=["Rare"])
    snapshots = take_snapshots(world)
    write(world, LOST)
    world.wait(2 * SECOND_US)
    go_back(world, snapshots)
    write(world, 2 * LOST)

    world.clients[READERS].resume()
    world.until(lambda: reader.error, 10 * SECOND_US)

    assert isinstance(reader.error, EventsLost)


def test_late_acknowledgements_of_lost_events_do_not_settle_the_new_ones(world):
    member = Member(world)
    world.until(lambda: member.positions)
    snapshots = take_snapshots(world)
    member.is_slow = True
    seen = write(world, LOST)
    world.until(lambda: seen in member.positions)
    go_back(world, snapshots)
    last = write(world, 2 * LOST)
    member.is_slow = False
    member.work()

    world.clients[READERS].resume()
    world.until(lambda: member.error)
    successor = Member(world)
    world.until(lambda: last in successor.positions)

    assert successor.positions == list(range(seen - LOST + 1, last + 1))


def test_late_acknowledgements_settle_nothing_although_a_new_claim_has_the_same_epoch(world):
    snapshots = take_snapshots(world)
    write(world, 1)  # In the second history, the new leader's first entry takes this index.
    old = Member(world)
    world.until(lambda: old.positions)
    old.is_slow = True
    seen = write(world, LOST)
    world.until(lambda: seen in old.positions)
    go_back(world, snapshots)
    new = Member(world, world.clients[WRITER])
    world.until(lambda: new.positions)
    world.wait(2 * SECOND_US)
    new.is_slow = True
    last = write(world, 2 * LOST)
    world.wait(2 * SECOND_US)
    assert new.deliveries.claims[1].epoch == old.deliveries.claims[1].epoch
    old.is_slow = False
    old.work()

    world.clients[READERS].resume()
    world.wait(3 * SECOND_US)
    world.clients[WRITER].pause(1000 * SECOND_US)
    successor = Member(world)
    world.until(lambda: last in successor.positions, 60 * SECOND_US)

    assert successor.positions == list(range(last - 2 * LOST + 1, last + 1))


@pytest.mark.parametrize("passed", [1, 2 * LOST], ids=["behind", "passed"])
def test_a_member_gets_the_error_although_another_takes_its_partition_first(world, monkeypatch, passed):
    snapshots = take_snapshots(world)
    member = Member(world)
    seen = write(world, LOST)
    world.until(lambda: seen in member.positions)
    go_back(world, snapshots)
    last = write(world, passed)
    other = Member(world, world.clients[WRITER])
    world.until(lambda: last in other.positions)
    monkeypatch.setattr(PartitionFeed, "begin", lambda *_: None)  # Its feed is too slow to notice.

    world.clients[READERS].resume()
    world.until(lambda: member.error, 10 * SECOND_US)

    assert isinstance(member.error, EventsLost)
    assert other.error is None


# No false alarm.


def only_reaching(world, host):
    """Let the readers reach only one node for a while."""
    machine, others = world.clients[READERS], others_than(world, host)
    for other in others:
        world.network.block(machine, other)
    world.wait(4 * SECOND_US)
    for other in others:
        world.network.unblock(machine, other)


def others_than(world, host):
    return [other for other in world.hosts if other.up and other is not host]


def lagging_follower(world):
    """Let the readers turn to a follower that lacks what they have seen."""
    leader = world.leads(1)
    follower = others_than(world, leader)[0]
    world.network.cut(leader, follower)
    write(world, LOST)
    world.wait(SECOND_US // 5)
    only_reaching(world, follower)


def deposed_leader(world):
    """Let the readers return to a leader that has not learnt of its successor's events."""
    deposed = world.leads(1)
    deposed.pause(1000 * SECOND_US)
    for host in others_than(world, deposed):
        world.network.cut(deposed, host), world.network.cut(host, deposed)
    write(world, LOST)
    world.wait(5 * SECOND_US)
    deposed.resume()
    only_reaching(world, deposed)


def while_away(world, change):
    """Change something while the readers are away, and wait until every log is compacted."""
    write(world, LOST)
    world.wait(SECOND_US)
    world.clients[READERS].pause(1000 * SECOND_US)
    world.team = world.other  # Its deletions and writes go to the readers' context.
    change()
    world.wait(4 * SECOND_US)
    for host in others_than(world, None):
        world.network.drop(world.clients[READERS], host)
    world.clients[READERS].resume()


def deletion(world):
    stream = f"s{world.events + LOST - 1}"  # that of the last event which the readers will have seen
    while_away(world, lambda: world.result(world.delete(stream)))
    assert world.replica(world.leads(1), 1).compacted


def retention(world):
    def expire():
        world.result(world.begun(set_retention("default", 0, 1, TIMEOUT_US)))
        world.result(world.write())

    while_away(world, expire)
    assert world.replica(world.leads(1), 1).compacted


def move(world):
    leader, (spare,) = world.leads(1), [host for host in others_than(world, None) if not world.replica(host, 1)]
    moving = Operation("partition move", {"partition": "1", "source": leader.name, "target": spare.name})
    while_away(world, lambda: world.result(world.begun(_operate(moving, TIMEOUT_US, dry_run=False))))
    assert world.replica(spare, 1)


@pytest.mark.parametrize("disturb", [lagging_follower, deposed_leader, deletion, retention, move])
def test_no_reader_gets_the_error_without_a_loss(disturb):
    with frequent_deletions():
        world = SharedWorld(clients=2, nodes=4 if disturb is move else 3)
        readers = Subscriber(world), Member(world)
        world.until(lambda: all(reader.positions for reader in readers))

        disturb(world)
        world.network.heal_all_cuts()
        last = write(world, 1)
        world.until(lambda: all(last in reader.positions or reader.error for reader in readers))

    assert [reader.error for reader in readers] == [None, None]
    assert readers[0].positions == list(range(1, last + 1))
