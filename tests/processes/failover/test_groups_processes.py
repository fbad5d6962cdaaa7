"""Consumer groups of real processes on a real cluster: members and nodes are killed, and every event is handled."""

import asyncio
import inspect
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from fork_server import python_with
from long_runs import scaled
from real_nodes import group_worker
from real_nodes.cluster import RealCluster
from real_nodes.group_worker import POISON
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.tools.local.parent_death import dying_with_this_process

pytestmark = pytest.mark.processes

WORKER = group_worker.__file__
STREAMS = 40
TURNS = 2 * scaled(2)
TURN_S = 4.0
IDLE_TURNS_MAX = 5  # of a partition: a lease, a new coordinator's grace period, and more kills meanwhile
RATE = 200  # events a second: the nodes and the workers share the machine


class Workers:
    """Members of a group as processes, which write into one file."""

    def __init__(self, url: str, group: str, path: Path, *, max_attempts: int = 5) -> None:
        self.path = path
        self._url = url
        self._group = group
        self._max_attempts = max_attempts
        self._running: list[subprocess.Popen[bytes]] = []
        self.path.touch()

    def start(self, client: str) -> subprocess.Popen[bytes]:
        command = [
            *python_with("rewind"),
            WORKER,
            self._url,
            self._group,
            str(self.path),
            client,
            str(self._max_attempts),
        ]
        worker = subprocess.Popen(dying_with_this_process(command))
        self._running.append(worker)
        return worker

    def kill(self, worker: subprocess.Popen[bytes]) -> None:
        worker.kill()
        worker.wait()
        self._running.remove(worker)

    def reap(self) -> int:
        """Forget those that have ended and return how many there were."""
        ended = [worker for worker in self._running if worker.poll() is not None]
        self._running = [worker for worker in self._running if worker not in ended]
        return len(ended)

    def close(self) -> None:
        for worker in list(self._running):
            self.kill(worker)

    def lines(self) -> list[list[str]]:
        """Return stream, version, position, attempt and process of each handled event, in order."""
        return [line.split() for line in self.path.read_text().splitlines()]

    def reached(self) -> dict[str, int]:
        """Return the newest position handled in each partition."""
        places = [line[2].split(":") for line in self.lines()]
        return {partition: int(position) for partition, position in sorted(places, key=lambda place: int(place[1]))}

    def done(self) -> list[tuple[str, int]]:
        """Return stream and version of each handled event, in order."""
        return [(line[0], int(line[1])) for line in self.lines()]


@pytest.fixture
def make_workers(tmp_path: Path) -> Iterator[Any]:
    with ExitStack() as stack:

        def make(url: str, group: str, **options: Any) -> Workers:
            workers = Workers(url, group, tmp_path / f"{group}.txt", **options)
            stack.callback(workers.close)
            return workers

        yield make


def assert_in_order(done: list[tuple[str, int]]) -> None:
    """Check that each event was first handled after the one before it in its stream."""
    reached: Counter[str] = Counter()
    for stream, version in done:
        assert version <= reached[stream] + 1, f"{stream} {version} came after {reached[stream]}"
        reached[stream] = max(reached[stream], version)


async def append(store: rewind.AsyncStore, stop: asyncio.Event) -> int:
    """Append events at a steady rate until `stop` is set, and return how many."""
    futures = []
    began_s = time.monotonic()
    while not stop.is_set():
        futures.append(await store.submit(f"s{len(futures) % STREAMS}", NewEvent("T", b"")))
        ahead_s = began_s + len(futures) / RATE - time.monotonic()
        await asyncio.sleep(max(0, ahead_s))
    await asyncio.gather(*futures)
    return len(futures)


@pytest.mark.asyncio
async def test_every_event_is_handled_though_members_and_a_node_are_killed(
    cluster: RealCluster, make_workers: Any
) -> None:
    workers = make_workers(cluster.url, "mailer")
    clients = ["blocking", "asyncio", "blocking"]
    members = [workers.start(client) for client in clients]
    stop = asyncio.Event()
    async with rewind.connect_async(cluster.url, timeout=30) as store:
        load = asyncio.create_task(append(store, stop))
        idle_turns = Counter[str]()
        reached: dict[str, int] = {}
        for turn in range(TURNS):
            await asyncio.sleep(TURN_S)
            workers.kill(members.pop(0))
            members.append(workers.start(clients[turn % 3]))
            if turn % 2:
                victim = await asyncio.to_thread(cluster.leader, 1 + turn // 2 % 3)
                cluster.kill(victim)
                await asyncio.to_thread(cluster.wait_replaced, victim)
                await cluster.restart([victim])
            before, reached = reached, await asyncio.to_thread(workers.reached)
            idle_turns = Counter({each: idle_turns[each] + 1 for each in before if before[each] == reached[each]})
            assert max(idle_turns.values(), default=0) <= IDLE_TURNS_MAX, "a partition is stuck"
        stop.set()
        count = await load

    expected = {(f"s{number % STREAMS}", number // STREAMS + 1) for number in range(count)}
    await asyncio.to_thread(until, lambda: set(workers.done()) >= expected, "every event was handled")
    done = workers.done()
    assert set(done) == expected
    assert_in_order(done)
    assert len(done) - count < count / 5, "far more was done again than four deaths explain"


def test_an_event_that_kills_its_consumers_is_parked_in_the_end(cluster: RealCluster, make_workers: Any) -> None:
    workers = make_workers(cluster.url, "mailer", max_attempts=2)
    with rewind.connect(cluster.url, timeout=30) as store:
        for number in range(30):
            store.append(f"s{number}", [NewEvent("T", b"")] * 3)
        workers.start("blocking")
        # A crash is blamed on a partition's lowest in-flight event, so none may be in flight before the poison.
        until(lambda: len(set(workers.done())) == 90, "the first events were handled")
        until(lambda: store.group_status("mailer").lag == 0, "the cluster knows that all was handled")
        deadly = store.append("s7", NewEvent("T", POISON))
        neighbours = [f"s{number}" for number in range(30) if store.partition_of(f"s{number}") == deadly.partition]
        for stream in neighbours:
            store.append(stream, NewEvent("T", b""))
        deaths = 0

        def all_done() -> bool:
            nonlocal deaths
            deaths += workers.reap()
            if not workers._running:
                workers.start("blocking")
            return len(set(workers.done())) == 91 + len(neighbours) and store.group_status("mailer").lag == 0

        until(all_done, "all but the deadly event were handled", limit_s=60.0)
        parked = [each.event for each in store.parked("mailer")]

    assert [(event.partition, event.position) for event in parked] == [(deadly.partition, deadly.position)]
    assert deaths == 2
    assert_in_order([each for each in workers.done() if each[0] != "s7"])


@pytest.mark.parametrize("client", ["blocking", "asyncio"])
def test_a_group_resumes_where_it_was_when_the_whole_cluster_comes_back(
    cluster: RealCluster, make_workers: Any, client: str
) -> None:
    workers = make_workers(cluster.url, "mailer")
    with rewind.connect(cluster.url, timeout=30) as store:
        for number in range(50):
            store.append(f"s{number % 5}", NewEvent("T", b""))
        worker = workers.start(client)
        until(lambda: len(set(workers.done())) == 50, "the first events were handled")
        until(lambda: store.group_status("mailer").lag == 0, "the cluster knows")
        workers.kill(worker)

        cluster.kill_all()
        for node in cluster.nodes:
            cluster.start_node(node)
        cluster.wait_serving()
        for number in range(50):
            store.append(f"s{number % 5}", NewEvent("T", b""))
        workers.start(client)
        until(lambda: len(set(workers.done())) == 100, "the others were handled")

    assert max(Counter(workers.done()).values()) == 1
    assert_in_order(workers.done())


@pytest.mark.asyncio
async def test_polling_and_administration_go_on_through_changes_of_leader(cluster: RealCluster) -> None:
    async def call(function: Any, *arguments: Any, **options: Any) -> Any:
        if inspect.iscoroutinefunction(function):
            return await function(*arguments, **options)
        return await asyncio.to_thread(function, *arguments, **options)

    async def use(store: Any, group: Any, first: Any) -> None:
        first.park(LookupError("no address"))
        (second,) = await call(group.poll, timeout=30)
        assert second.event.version == 2
        second.park("later")
        await call(group.close)
        status = await call(store.group_status, group.name)
        parked = await call(store.parked, group.name)
        assert (status.lag, status.parked) == (0, 2)
        assert [(each.event.version, each.reason) for each in parked] == [(1, "LookupError: no address"), (2, "later")]
        assert await call(store.replay_parked, group.name, parked[:1]) == 1
        assert await call(store.discard_parked, group.name, parked[1:]) == 1
        assert await call(store.reset_group, group.name, None) is False
        assert [each.lag for each in await call(store.groups) if each.name == group.name] == [2]
        await call(store.delete_group, group.name)

    with rewind.connect(cluster.url, timeout=30) as blocking, blocking.group("blocking") as one:
        partition = blocking.append("a", [NewEvent("T", b"")] * 2).partition
        async with rewind.connect_async(cluster.url, timeout=30) as awaited, awaited.group("asyncio") as other:
            (mine,), (theirs,) = await asyncio.gather(call(one.poll), other.poll())

            cluster.kill(await asyncio.to_thread(cluster.leader, partition))
            await asyncio.gather(use(blocking, one, mine), use(awaited, other, theirs))

        assert blocking.groups() == []
