"""The most descriptors, connections and threads that each process may have, whatever has failed and for how long."""

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from chaos.soak import mails, writer
from rewind.app.base.runtimes import CONCURRENCY


class Held(NamedTuple):
    """What a process holds. Its connections are those of its descriptors that are sockets."""

    descriptors: int = 0
    connections: int = 0
    threads: int = 0


def _total(*parts: Held) -> Held:
    return Held(*map(sum, zip(*parts, strict=True)))


NODES = 4  # with the one that is added
CORES = os.cpu_count() or 1
PROCESS = Held(8, 2, 2)  # the standard streams, a journal, an event loop, the main thread and that of the log
THREAD, SOCKET, SQLITE = Held(threads=1), Held(1, 1), Held(descriptors=3)
JOURNALING_THREAD = Held(descriptors=1, threads=1)
# For each node, ZeroMQ's four descriptors with the connection, a probe, and the threads of the probe and the lookup.
STORE = _total(Held(8, 2, 3), *[Held(5, 2, 2)] * NODES)
# For each call that may run at a time: its thread, a failed one that is ending, and two errors that are still held.
EFFECTS = _total(*[JOURNALING_THREAD] * 2 * mails.CONCURRENCY, *[SOCKET] * 4 * mails.CONCURRENCY)
PROJECTIONS = _total(SQLITE, SQLITE, SOCKET, *[THREAD] * 4)
REACTOR = _total(*[THREAD] * (1 + 2 * CONCURRENCY))
TIMERS = _total(REACTOR, SQLITE, SQLITE)
WORKER = _total(PROCESS, STORE, EFFECTS, PROJECTIONS, TIMERS, REACTOR)
WRITER = _total(PROCESS, STORE, STORE, *[JOURNALING_THREAD] * (1 + writer.THREADS))  # Its visitor has a store too.
DUCKDB = _total(Held(descriptors=64), *[Held(descriptors=16, threads=8)] * CORES)  # It opens some files ahead.
REQUESTS = 2  # that the reader has open at the gateway
CLIENTS = {
    "writer-a": _total(PROCESS, STORE),
    "writer-a child": _total(WRITER, STORE._replace(threads=0)),  # It has inherited the parent's descriptors.
    "writer-b": WRITER,
    "worker-a": WORKER,
    "worker-b": _total(WORKER, STORE),  # On asyncio, the heartbeats of groups have connections of their own.
    "bookkeeper": _total(PROCESS, STORE, PROJECTIONS),
    "exporter": _total(PROCESS, STORE),
    "exporter child": _total(PROCESS, STORE, DUCKDB),
    "reader": _total(PROCESS, *[SOCKET] * REQUESTS),
    "gateway": _total(PROCESS, *[STORE] * 3, SOCKET, *[SOCKET] * 2 * REQUESTS),  # its own, the bank's, and heartbeats
    "backup": _total(PROCESS, STORE),
}
SYNCER = Held(descriptors=4, threads=1)  # It has two pipes.
STORES = 17  # of the clients above and the harness
# A node has links to and from each peer. A store may have connected again before its old connection is found dead.
NODE = _total(PROCESS, SYNCER, Held(24, 4, 6), *[Held(8, 4, 4)] * (NODES - 1), *[SOCKET] * 2 * STORES)
HTTP_PROCESS = _total(PROCESS, *[SOCKET] * 8)  # its listener, its channel to the node, and the harness's requests


def bound_of(name: str) -> Held:
    """Return the bound of a client, of a node, or of a node's child."""
    return CLIENTS.get(name) or (HTTP_PROCESS if name.endswith(" child") else NODE)


def held_by(pid: int) -> Held:
    """Return what a process holds. Raises `OSError` if it has ended."""
    process, targets = Path(f"/proc/{pid}"), []
    for link in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            targets.append(str(link.readlink()))
    threads = int((process / "stat").read_text().rpartition(")")[2].split()[17])
    return Held(len(targets), sum(each.startswith("socket:") for each in targets), threads)


class Peaks:
    """The most that each process has held in any sample, in all its lives."""

    def __init__(self) -> None:
        self.by_name: dict[str, Held] = {}
        self._earlier: set[int] = set()

    def sample(self, pids: Mapping[str, int]) -> None:
        """Look at these processes. A new one is left out, because until its `exec` it has its parent's descriptors."""
        for name, pid in pids.items():
            if pid in self._earlier:
                with suppress(OSError):
                    self.by_name[name] = Held(*map(max, held_by(pid), self.by_name.get(name, Held())))
        self._earlier = set(pids.values())


def excesses(peaks: Mapping[str, Held]) -> Iterator[str]:
    """Yield each peak that is beyond its bound."""
    for name, peak in peaks.items():
        for what, count, bound in zip(Held._fields, peak, bound_of(name), strict=True):
            if count > bound:
                yield f"{name} has had {count} {what}, and its settings allow {bound}"


def table(peaks: Mapping[str, Held]) -> Iterator[str]:
    """Yield the lines of a table of the peaks and their bounds."""
    yield f"{'peak of its bound':20}" + "".join(f"{what:>14}" for what in Held._fields)
    for name, peak in sorted(peaks.items()):
        yield f"{name:20}" + "".join(map("{:7} of {:3}".format, peak, bound_of(name)))
