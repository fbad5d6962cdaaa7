"""Commands, several connections in a process, and random arrivals."""

import asyncio
from collections import Counter, defaultdict
from dataclasses import replace
from itertools import islice, pairwise
from statistics import mean, stdev

import pytest

from rewind.bench.command_workload import Commands
from rewind.bench.fleet import BenchError
from rewind.bench.plan import ENDLESS_S, LoadPlan
from rewind.bench.tasks import EventSpec, FillTask, Pace

PLAN = LoadPlan(2, 3, 1.0, None, None, 256, 1, "none", 100)


class Connection:
    """A connection to streams in memory, which records its reads."""

    def __init__(self, versions: dict[str, int]) -> None:
        self.versions = versions
        self.read_sizes: list[int] = []
        self.is_reading = False

    async def read_after(self, stream: str, version: int) -> list[int]:
        assert not self.is_reading
        self.is_reading = True
        await asyncio.sleep(0)
        self.is_reading = False
        self.read_sizes.append(self.versions[stream] - version)
        return list(range(version + 1, self.versions[stream] + 1))

    async def append_after(self, stream: str, version: int, data: bytes) -> int:
        await asyncio.sleep(0)
        assert (version, len(data)) == (self.versions[stream], 8)
        self.versions[stream] += 1
        return version + 1


def test_each_command_reads_20_events_and_appends_one_on_a_free_connection() -> None:
    versions: dict[str, int] = defaultdict(int)
    connections = [Connection(versions) for _ in range(4)]
    commands = Commands(connections)
    asyncio.run(commands.fill(FillTask(EventSpec("s", 8, 1, "exact", 5))))

    stats = asyncio.run(commands.run(Pace(0.0, ENDLESS_S, operations=100, in_flight=4)))

    assert stats.done == {"command": 100}
    assert sum(versions.values()) == 5 * 20 + 100
    assert [Counter(each.read_sizes) for each in connections] == [{20: 25}] * 4


def test_operations_in_flight_are_counted_for_each_connection() -> None:
    assert PLAN.pace(0, 0.0).in_flight == 3
    assert replace(PLAN, connections=32).pace(0, 0.0).in_flight == 48


@pytest.mark.parametrize(("connections", "advice"), [(5, "multiple of --clients"), (200, "raise --clients")])
def test_connections_that_do_not_fit_the_processes_are_refused(connections: int, advice: str) -> None:
    with pytest.raises(BenchError, match=advice):
        replace(PLAN, connections=connections)


def test_poisson_arrivals_have_exponential_intervals_at_the_rate() -> None:
    times_s = islice(Pace(5.0, 1.0, 1, 1, rate=200, poisson_seed=1).due_times_s(), 5000)

    intervals_s = [later - earlier for earlier, later in pairwise(times_s)]

    assert (mean(intervals_s), stdev(intervals_s)) == pytest.approx((0.005, 0.005), rel=0.05)
