"""Measures what one append costs in Python code, without sockets, disks or other processes.

    python core_cost.py [--appends 8] [--events 1] [--read | --commands 256] [--profile] [--functions 20]

Three node cores and one client core run in this process, on simulated time, with their stores in shared memory. The
calls and bytecodes that it counts are the same in every run, so they show gains that a real cluster's noise hides. The
caches are warm here: on a real node the same code takes several times as long.
"""

import cProfile
import gc
import pstats
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from types import FrameType
from typing import Any

import click
import structlog

from rewind import Context, NewEvent
from rewind.calls.calls import Calls
from rewind.core.core import Core
from rewind_cluster import feature_levels
from rewind_cluster.names import DEFAULT_CONTEXT
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.raft.options import RaftOptions
from rewind_node.config.options import Plan, default_partitions
from rewind_node.core.node import Node
from rewind_node.loop import turn
from rewind_node.network.frames import Frames
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.store import NodeStore

NAMES = ("n1", "n2", "n3")
PARTITIONS = default_partitions(len(NAMES))
CLIENT_ROUTE = b"\0client"
STEP_US = 400  # The time between turns. A round takes four, so 8 appends a round are 5,000 a second.
WALL_US = 1_800_000_000_000_000
TIMEOUT_US = 10_000_000
START_STEPS = 3000  # for the bootstrap, the elections and the feature level
WARM_ROUNDS = 100
TRACED_US = 200_000  # Calls are counted for one heartbeat interval, so that heartbeats have their true share.
TRACED_APPENDS_MAX = 2000  # Tracing is slow.
EVENT_BYTES = 256
COMMAND_EVENTS = 20  # A command reads so many, as in `compare.py`.
FILL_STREAMS = 500  # So many streams get their first events at once.

Steps = defaultdict[tuple[str, str], Counter[str]]  # by side and by "call" or "opcode", the count for each function


class Host:
    """A node and its `Carrier`: messages go straight into the receiver's queue. A name is also a peer address."""

    def __init__(self, cluster: Cluster, name: str, store: NodeStore, partitions: int) -> None:
        self._cluster = cluster
        self._route = b"\0" + name.encode()
        self._name = name
        self._dialled: set[str] = set()
        self.answers: list[tuple[str, Frames]] = []
        self.from_peers: list[tuple[bytes, Frames]] = []
        self.from_client: list[Frames] = []
        # The counts repeat only if the page cache sees neither the real clock nor real page faults.
        vars(store.engine.cache.pages).update(now=float, major_faults=int)
        self.node = Node(
            NodeInfo(name * 16, name, f"{name}:1", f"{name}:2", f"{name}:3", level=feature_levels.PROGRAM),
            Plan(tuple(f"{each}:2" for each in NAMES), partitions, len(NAMES)),
            store,
            RaftOptions(),
            nonce=name.encode() * 8,
            pid=1,
            pick=cluster.random.randint,
            new_id=lambda: "c" * 32,
            log=structlog.wrap_logger(structlog.ReturnLogger()),
            now_us=0,
            wall_us=WALL_US,
        )

    def run(self, now_us: int) -> None:
        """Run a turn if the real loop would wake up."""
        node = self.node
        if node.deadline_us <= now_us or self.answers or self.from_peers or self.from_client:
            turn(node, self, set(), now_us, WALL_US + now_us, now_us.__int__)

    def receive_links(self, _ready: object, on_up: Callable[..., None], _down: object, on_message: Any) -> None:
        """Connect new links, and deliver the answers of peers."""
        for address in sorted(self.node.state.peers.dialled - self._dialled):
            self._dialled.add(address)
            on_up(address)
        answers, self.answers = self.answers, []
        for address, frames in answers:
            on_message(address, frames)

    def receive(self, _ready: object, on_peer: Callable[..., None], on_client: Callable[..., None]) -> None:
        """Deliver the messages of peers, then those of the client."""
        from_peers, from_client, self.from_peers, self.from_client = self.from_peers, self.from_client, [], []
        for route, frames in from_peers:
            on_peer(route, frames)
        for frames in from_client:
            on_client(CLIENT_ROUTE, frames)

    def send_links(self, messages: Iterable[tuple[str, Frames]]) -> None:
        """Send to peers that this node has dialled; the route names the link, so that it can be answered."""
        for address, frames in messages:
            self._cluster.hosts[address[:2]].from_peers.append((self._route + address.encode(), frames))

    def send_peers(self, messages: Iterable[tuple[bytes, Frames]]) -> None:
        """Answer peers that have dialled this node."""
        for route, frames in messages:
            self._cluster.hosts[route[1:3].decode()].answers.append((route[3:].decode(), frames))

    def send_clients(self, messages: Iterable[tuple[bytes, Frames]], _on_gone: object) -> None:
        """Answer the client."""
        for _, frames in messages:
            self._cluster.to_client.append((f"{self._name}:1", frames))


class Cluster:
    """Three nodes and a client. `enter` is called with "nodes" or "client" before that side runs."""

    def __init__(self, stores: Iterable[NodeStore], partitions: int) -> None:
        self.random = Random(1)
        self.hosts = {name: Host(self, name, store, partitions) for name, store in zip(NAMES, stores, strict=True)}
        self.to_client: list[tuple[str, Frames]] = []
        self.enter: Callable[[str], object] = str
        self.now_us = 0
        self._streams = count()
        self._versions: list[int] = []  # of the commands' streams, by number
        self._core = Core([f"{NAMES[0]}:1"], "core_cost", "client", self.random.random)
        self._calls = Calls(self._core.routing, TIMEOUT_US)
        for _ in range(START_STEPS):
            self._step()
        cluster_map = self.hosts[NAMES[0]].node.state.map
        assert cluster_map is not None
        context = Context(DEFAULT_CONTEXT, cluster_map.context_numbers[DEFAULT_CONTEXT], None)
        self._calls.open_context(context, cluster_map.cluster_id)

    def round(self, appends: int, events: int, *, read: bool) -> None:
        """Append to new streams, all at once, and wait for the answers. With `read`, get their versions first."""
        self.enter("client")
        streams = [f"stream-{next(self._streams)}" for _ in range(appends)]
        if read:
            for stream in streams:
                self._core.request(self._calls.version(stream, "linearizable", None, None), self.now_us)
            self._wait(appends)
        for stream in streams:
            given = [NewEvent("Happened", bytes(EVENT_BYTES)) for _ in range(events)]
            self._core.append(self._calls.append(stream, given, 0, None), self.now_us)
        self._wait(appends)

    def prepare_commands(self, streams: int) -> None:
        """Create the streams of `commands`, one event at a time."""
        self._versions = [0] * streams
        for _ in range(COMMAND_EVENTS):
            for first in range(0, streams, FILL_STREAMS):
                self._append_to(range(streams)[first : first + FILL_STREAMS], 1)

    def commands(self, appends: int, events: int) -> None:
        """Read the newest events of random streams, all at once, and then append to each."""
        self.enter("client")
        numbers, requests = self.random.sample(range(len(self._versions)), appends), []
        for number in numbers:
            after = self._versions[number] - COMMAND_EVENTS
            read = self._calls.read(f"entity-{number}", after, None, False, "linearizable", None, None)
            request = read.next_request()
            assert request is not None
            self._core.request(request, self.now_us)
            requests.append((read, request))
        self._wait(appends)
        for read, request in requests:
            read.accept(request.result)
        self._append_to(numbers, events)

    def _append_to(self, numbers: Sequence[int], events: int) -> None:
        for number in numbers:
            given = [NewEvent("Happened", bytes(EVENT_BYTES)) for _ in range(events)]
            self._core.append(self._calls.append(f"entity-{number}", given, self._versions[number], None), self.now_us)
            self._versions[number] += events
        self._wait(len(numbers))

    def _wait(self, calls: int) -> None:
        while calls > 0:
            calls -= self._step()

    def _step(self) -> int:
        """Let the nodes and then the client run once; return how many calls have completed."""
        now_us = self.now_us = self.now_us + STEP_US
        self.enter("nodes")
        for host in self.hosts.values():
            host.run(now_us)
        self.enter("client")
        received, self.to_client = self.to_client, []
        for address, frames in received:
            self._core.received(address, frames, now_us)
        work = self._core.take(now_us)
        for address in work.sockets or ():
            self._core.connected(address, now_us)
        for address, messages in work.send:
            self.hosts[address[:2]].from_client += map(list, messages)
        for call in work.completed:
            if call.error is not None:
                raise call.error
        return len(work.completed)


@contextmanager
def running(partitions: int) -> Iterator[Cluster]:
    """Yield a cluster that is ready for appends."""
    memory = "/dev/shm" if Path("/dev/shm").is_dir() else None  # noqa: S108 - a sync costs nothing there
    with tempfile.TemporaryDirectory(dir=memory) as folder, ExitStack() as stack:
        directories = [stack.enter_context(closing(DataDirectory.open(Path(folder, name)))) for name in NAMES]
        yield Cluster([directory.store for directory in directories], partitions)


def cpu_us(cluster: Cluster, work: Callable[[], None]) -> Counter[str]:
    """Return the CPU time of `work` in microseconds, by side."""
    spent: Counter[str] = Counter()
    side, since_ns = "client", time.process_time_ns()

    def enter(following: str) -> None:
        nonlocal side, since_ns
        now_ns = time.process_time_ns()
        spent[side] += (now_ns - since_ns) // 1000
        side, since_ns = following, now_ns

    cluster.enter = enter
    work()
    return spent


def steps(cluster: Cluster, one_round: Callable[[], None], rounds_max: int) -> tuple[int, Steps]:
    """Trace rounds for `TRACED_US`. Return how many, and their calls of Python functions and their bytecodes."""
    counted: Steps = defaultdict(Counter)
    sides = ["client"]

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        if frame.f_code.co_filename == __file__:
            return None
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        counted[sides[-1], event][frame.f_code.co_qualname] += 1
        return trace

    cluster.enter, tracer = sides.append, sys.gettrace()
    rounds, end_us = 0, cluster.now_us + TRACED_US
    sys.settrace(trace)
    try:
        while cluster.now_us < end_us and rounds < rounds_max:
            one_round()
            rounds += 1
    finally:
        sys.settrace(tracer)
    return rounds, counted


@click.command(help=__doc__.replace("\n\n    ", "\n\n\b\n    ", 1))
@click.option("--appends", type=click.IntRange(1, 4096), default=8, show_default=True, help="In flight in a round.")
@click.option("--events", type=click.IntRange(1, 1000), default=1, show_default=True, help="In each append.")
@click.option("--partitions", type=click.IntRange(1, 64), default=PARTITIONS, show_default=True, help="Of the cluster.")
@click.option("--read", is_flag=True, help="Read the stream's version before each append.")
@click.option("--commands", "streams", type=click.IntRange(min=1), help="Run commands on so many streams.")
@click.option("--rounds", type=click.IntRange(min=1), default=500, show_default=True, help="To measure the time of.")
@click.option("--profile", is_flag=True, help="Also print the functions that take most time.")
@click.option("--functions", type=click.IntRange(min=0), default=0, help="List so many with the most bytecodes.")
def main(
    *,
    appends: int,
    events: int,
    partitions: int,
    read: bool,
    streams: int | None,
    rounds: int,
    profile: bool,
    functions: int,
) -> None:
    """Print the cost of an append for the three nodes together, and for the client."""
    with running(partitions) as cluster:
        one_round = partial(cluster.round, appends, events, read=read)
        if streams is not None:
            cluster.prepare_commands(max(streams, appends))
            one_round = partial(cluster.commands, appends, events)

        def repeated(times: int) -> Callable[[], None]:
            def work() -> None:
                for _ in range(times):
                    one_round()

            return work

        repeated(min(rounds, WARM_ROUNDS))()
        gc.freeze()  # as a node does
        spent = cpu_us(cluster, repeated(rounds))
        traced, counted = steps(cluster, one_round, min(rounds, max(1, TRACED_APPENDS_MAX // appends)))
        done = traced * appends
        gc.unfreeze()
        for side in ("nodes", "client"):
            calls, bytecodes = (counted[side, event].total() / done for event in ("call", "opcode"))
            each_us = spent[side] / (rounds * appends)
            click.echo(f"{side}: {each_us:.1f} µs, {calls:.1f} calls, {bytecodes:.0f} bytecodes an append")
            for name, executed in counted[side, "opcode"].most_common(functions):
                click.echo(f"{counted[side, 'call'][name] / done:8.1f} calls {executed / done:6.0f} bytecodes  {name}")
        if profile:
            with cProfile.Profile() as profiler:
                repeated(rounds)()
            pstats.Stats(profiler).strip_dirs().sort_stats("tottime").print_stats(60)


if __name__ == "__main__":
    main()
