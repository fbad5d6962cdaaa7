"""`rewind-node` with a probe, which records what its metrics lack: the CPU time of turns, and the state of its index.

The probe adds a `Sample` to the file `DATA-DIR.probe` four times a second, as a line of JSON. While the file
`DATA-DIR.scrub` exists, the scrub runs between all turns, so that it takes minutes and not hours.
"""

import resource
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from rewind_cluster.raft.elections import Role
from rewind_node import __main__ as program
from rewind_node import loop
from rewind_node.core.node import Node
from rewind_node.partition.data_partition import DataPartition

INTERVAL_S = 0.25
SCRUB_S = 0.03


class Sample(msgspec.Struct):
    """A node's state and that of its data replicas, and its longest turn since the last sample."""

    time_s: float = 0
    elections: int = 0  # those that it has begun after a pre-vote, which a transfer of leadership skips
    turn_cpu_ms: float = 0
    turn_system_ms: float = 0  # the part of that turn's CPU time that the kernel took, to a tick of its clock
    scanned_pages: int = 0  # those that the machine's processes have scanned so far, when they found no free memory
    turn_ms: float = 0
    memory_bytes: int = 0
    scrub_ended_s: int = 0
    rows: int = 0
    segments: int = 0
    merging_rows: int = 0
    has_index_work: bool = False
    votes: int = 0  # the number of data partitions in which it votes
    compacted: dict[int, int] = {}  # by partition


def _system_s() -> float:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_stime


class _Probe:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._turn = loop.turn
        self._sample = Sample()
        self._due_s = 0.0
        self._scrubs = False
        self._roles: dict[int, Role] = {}

    def turn(self, node: Node, *arguments: Any) -> None:
        began_cpu_s, began_s, sample = time.thread_time(), time.monotonic(), self._sample
        began_system_s = _system_s()
        self._turn(node, *arguments)
        if (cpu_ms := 1000 * (time.thread_time() - began_cpu_s)) > sample.turn_cpu_ms:
            sample.turn_cpu_ms, sample.turn_system_ms = cpu_ms, 1000 * (_system_s() - began_system_s)
        sample.turn_ms = max(sample.turn_ms, 1000 * (time.monotonic() - began_s))
        before, self._roles = self._roles, {number: each.raft.role for number, each in node.state.replicas.items()}
        sample.elections += sum(
            before.get(number) is Role.PRE_CANDIDATE and role in (Role.CANDIDATE, Role.LEADER)
            for number, role in self._roles.items()
        )
        end_s = time.monotonic() + SCRUB_S * self._scrubs
        while (
            time.monotonic() < end_s
            and not node.state.metrics.scrub_ended_s
            and not node.state.store.engine.cache.waits
        ):
            node.scrub.due_us = 0
            node.scrub.work()
        if began_s >= self._due_s:
            self._write(node)
            self._sample, self._due_s = Sample(), began_s + INTERVAL_S
            self._scrubs = self._directory.with_suffix(".scrub").exists()

    def _write(self, node: Node) -> None:
        sample, state = self._sample, node.state
        sample.time_s = time.monotonic()
        sample.memory_bytes = 1024 * int(Path("/proc/self/status").read_text().split("RssAnon:")[1].split()[0])
        sample.scanned_pages = int(Path("/proc/vmstat").read_text().split("pgscan_direct ")[1].split()[0])
        sample.scrub_ended_s = state.metrics.scrub_ended_s
        for replica in (each for each in state.replicas.values() if isinstance(each, DataPartition)):
            merges = replica.index.merges
            segments = [each for of_context in merges._catalogue.segments.values() for each in of_context]
            sample.rows += sum(each.row_count for each in segments)
            sample.segments += len(segments)
            sample.merging_rows += sum(each.row_count for _, merge in merges._running for each in merge.inputs)
            sample.has_index_work |= merges.has_work
            sample.votes += replica.raft.replica in replica.raft.membership.voters
            sample.compacted[replica.partition] = replica.compacted
        with self._directory.with_suffix(".probe").open("ab") as file:
            file.write(msgspec.json.encode(sample) + b"\n")


if __name__ == "__main__":
    loop.turn = _Probe(Path(sys.argv[sys.argv.index("--data-dir") + 1])).turn  # type: ignore[assignment]
    program.main()
