"""The sequential round trips and syncs of the main calls, which decide their time between zones and on cloud volumes.

Each call is timed twice in simulated time: when only a round trip takes long, and when only a sync does. An append has
two round trips, the client's and the leader's, and one sync, because all replicas sync at the same time. So has a
linearizable read, without the sync. The cluster has enough partitions to show a count that grows with them.
"""

from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from node_cores.simulated_store import POLL_US, simulated_store
from node_cores.small_world import SmallWorld
from simulator import clocks

from rewind import NOW, Match, NewEvent
from rewind.app import Codec, Commands
from rewind.cli import program

PARTITIONS = 12
LONG_US = 10_000  # All else that a call needs takes less than half of this.
PAUSE_US = 20_000
TRIES = 3  # The fastest counts, because a call may meet a node's periodic work.


@dataclass
class Added:
    pass


LATER = datetime(2100, 1, 1, tzinfo=UTC)
CODEC = Codec(Added)
EVENT = NewEvent("Added", b"{}", tags=["t"])


@pytest.fixture(scope="module")
def shop():
    """Return a world with equal wall clocks, and a store that has written to each partition."""
    with patch.multiple(clocks, WALL_SKEW_US_MAX=0, WALL_DRIFT_PPM_MAX=0):
        world = SmallWorld(partitions=PARTITIONS, elastic=True, keep_trace=False).bootstrap()
    with simulated_store(world) as store:
        streams = [world.stream_in(partition) for partition in range(1, PARTITIONS + 1)]
        times = [store.append(stream, EVENT).time for stream in streams]
        world.wait(1_000_000)
        commands = Commands(store, CODEC, int, lambda total, _: total + 1)
        yield SimpleNamespace(
            world=world,
            store=store,
            commands=commands,
            old=streams[0],
            time=max(times),
            new=map("s-{}".format, count()),
        )


def waits_of(shop, call, *, round_trip_us=0, sync_us=0):
    """Return how many of the long waits a call has one after the other."""
    world, times_us = shop.world, []
    world.network.disturb(delay_us=(round_trip_us // 2, round_trip_us // 2))
    for host in world.hosts:
        host.engine._random = SimpleNamespace(randint=lambda *_: sync_us)
    for _ in range(TRIES):
        world.wait(PAUSE_US)
        began_us = world.now_us
        call(shop)
        times_us.append(world.now_us - began_us)
    return round(min(times_us) / LONG_US)


def counts_of(shop, call):
    return waits_of(shop, call, round_trip_us=LONG_US), waits_of(shop, call, sync_us=LONG_US)


def add(_):
    return [Added()]


def execute_many(shop):
    key = next(shop.new)
    shop.commands.execute_many([f"{{{key}}}{number}" for number in range(4)], lambda states: list(map(add, states)))


def execute_query(shop):
    key = f"{{{next(shop.new)}}}"
    shop.commands.execute_query(Match(types=["Added"]), key, add, prefix=key)


def export(*words):
    assert not program.run(["export", *words])


CALLS = {  # the round trips, the syncs, and the call
    "append": (2, 1, lambda shop: shop.store.append(next(shop.new), EVENT)),
    "read": (2, 0, lambda shop: list(shop.store.read(shop.old))),
    "read from any replica": (1, 0, lambda shop: list(shop.store.read(shop.old, consistency="any"))),
    "streams": (2, 0, lambda shop: list(shop.store.streams())),
    "read_all": (3, 0, lambda shop: list(shop.store.read_all())),
    "read_all by tags": (3, 0, lambda shop: list(shop.store.read_all(tags=["t"]))),
    "unordered read_all": (2, 0, lambda shop: list(shop.store.read_all(ordered=False))),
    "unordered read_all with a limit": (4, 0, lambda shop: list(shop.store.read_all(ordered=False, limit=1000))),
    "unordered read_all after a time": (2, 0, lambda shop: list(shop.store.read_all(ordered=False, after=LATER))),
    "ordered subscribe": (2, 0, lambda shop: shop.store.subscribe(after=NOW, ordered=True).close()),
    "start": (2, 1, lambda shop: shop.commands.start(next(shop.new), [Added()])),
    "execute on a new stream": (3, 1, lambda shop: shop.commands.execute(next(shop.new), add)),
    "execute on a cached stream": (2, 1, lambda shop: shop.commands.execute(shop.old, add)),
    "execute_many": (3, 1, execute_many),
    "execute_query": (3, 1, execute_query),
    "load": (2, 0, lambda shop: shop.commands.load(shop.old)),
    "export": (15, 0, lambda _: export()),
    "export of a prefix until a time": (11, 0, lambda shop: export("--prefix", "1", "--until", shop.time.isoformat())),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_has_no_further_round_trip_or_sync(shop, name):
    round_trips, syncs, call = CALLS[name]

    assert counts_of(shop, call) == (round_trips, syncs)


@pytest.mark.parametrize(("ordered", "round_trips"), [(False, 2), (True, 3)])
def test_an_event_reaches_a_subscriber_without_a_further_round_trip_or_sync(shop, ordered, round_trips):
    def append_and_receive(shop):
        shop.store.append(next(shop.new), EVENT)
        shop.world.until(lambda: subscription.poll(timeout=0), poll_us=POLL_US)

    with shop.store.subscribe(after=NOW, ordered=ordered, from_leaders=True) as subscription:
        shop.world.wait(10 * PAUSE_US)

        assert counts_of(shop, append_and_receive) == (round_trips, 1)
