"""Repeated leader failures: how long clients cannot write to each partition, and whether acknowledged events are lost.

A round signals a leader node and measures the *write gap* of every partition that it led: the longest time without an
acknowledged append after the signal. A `Trickle` sends the appends, at a low and steady rate. A supervisor must restart
a killed node (`rewind-node dev` and systemd do). A node stopped with SIGSTOP is always resumed here. The next round
begins when every replica has caught up.

Each partition gets an append every partitions/rate seconds, so a gap of about that length is no outage.
"""

import asyncio
import signal
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import SystemRandom
from typing import Any

from rewind.aio.store import AsyncStore, Connecting
from rewind.bench.figures import Findings, spreads_of, totals
from rewind.bench.fleet import BenchError
from rewind.bench.latencies import Histogram, Latencies
from rewind.bench.nodes import LocalNode, leaders_of, local_nodes
from rewind.bench.trickle import Trickle
from rewind.bench.workloads import Bench
from rewind.errors import RewindError

with suppress(ModuleNotFoundError):  # `--help` works without the extra; a run checks for it first.
    import psutil

# Signals are given by name, because Windows lacks two of them.
SIGNALS = {"kill9": "SIGKILL", "sigstop": "SIGSTOP", "sigterm": "SIGTERM"}
GAP = "write gap"
WATCH_S = 1.5  # A round lasts at least twice this long, because another gap can follow the first successful append.
RECOVERY_TIMEOUT_S = 60.0  # The time allowed for a node to restart, and for replicas to catch up.
LAG_MAX = 20  # A replica counts as caught up within this many entries, because appends continue.
POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class FailoverPlan:
    """The number of rounds, the signal, and the append load that measures the gaps."""

    rounds: int
    signal: str
    rate: float
    event_bytes: int


@dataclass(frozen=True, slots=True)
class Round:
    """One leader failure: the node, and the write gap of each partition that it led."""

    node: str
    gaps_s: Mapping[int, float]

    def figures(self) -> dict[str, float]:
        """Return the round's figures."""
        return {f"{GAP}, longest, ms": max(self.gaps_s.values()) * 1000, "partitions led": float(len(self.gaps_s))}

    def latencies(self) -> dict[str, Histogram]:
        """Return the gaps as a histogram."""
        latencies = Latencies()
        for gap_s in self.gaps_s.values():
            latencies.add(gap_s)
        return {GAP: latencies.histogram()}


def failover(
    bench: Bench, plan: FailoverPlan, settings: Mapping[str, Any], machine: str, warnings: Sequence[str]
) -> Findings:
    """Run all rounds."""
    if not bench.nodes:
        raise BenchError(
            "no node of the cluster runs on this machine, or none that this user may signal; run it where the nodes "
            "are, as their user or root"
        )
    rounds: list[Round] = []
    totals_found: dict[str, int] = {}
    failures = Counter[str]()
    with bench.keeping(rounds):
        totals_found = asyncio.run(_failover(bench, plan, rounds, failures))
    if bench.stopped_by:
        warnings = [*warnings, "nothing was read back, so events may be lost or doubled"]
    figures = [each.figures() for each in rounds]
    per_run = [each.latencies() for each in rounds]
    return Findings(
        workload="failover",
        settings={**settings, **totals_found},
        machine=machine,
        warnings=warnings,
        runs=figures,
        spreads=spreads_of(figures),
        latencies=totals(per_run),
        per_run=per_run,
        # The unary plus drops zeros, so "lost" and "doubled" appear only if they happened.
        failures=+failures,
    )


async def _failover(bench: Bench, plan: FailoverPlan, rounds: list[Round], failures: Counter[str]) -> dict[str, int]:
    """Add to `rounds` and `failures`, which outlast an interrupt. Return the totals of reading everything back."""
    client = bench.target.client()
    async with Connecting(client.target) as store:
        partitions = sorted(leaders_of(await store.status()))
        trickle = Trickle(store, partitions, plan.rate, plan.event_bytes)
        trickle.failures = failures
        running = asyncio.create_task(trickle.run())
        try:
            await _until_caught_up(store)
            while len(rounds) < plan.rounds:
                rounds.append(await _run_round(bench, store, trickle, plan, len(rounds) + 1))
        finally:
            running.cancel()
            with suppress(asyncio.CancelledError):
                await running
        bench.say("reading everything back")
        lost, doubled = await trickle.lost_and_doubled()
        failures.update(lost=lost, doubled=doubled)
        return {"acknowledged": trickle.acknowledged, "lost": lost, "doubled": doubled}


async def _run_round(bench: Bench, store: AsyncStore, trickle: Trickle, plan: FailoverPlan, number: int) -> Round:
    """Run one round: signal a leader, measure the write gaps of its partitions, and wait for it to recover."""
    status = await store.status()
    leaders = leaders_of(status)
    local = {node.name: node for node in local_nodes(status)}
    candidates = sorted({name for partition in trickle.partitions if (name := leaders[partition]) in local})
    if not candidates:
        raise BenchError("no partition of the context is led by a node on this machine; see `rewind status`")
    victim = local[SystemRandom().choice(candidates)]
    led = [partition for partition in trickle.partitions if leaders[partition] == victim.name]
    signalled_s = time.monotonic()
    victim.send(signal.Signals[SIGNALS[plan.signal]])
    try:
        await _until_writable(trickle, led, signalled_s, f"{plan.signal} of {victim.name}")
        gaps_s = {partition: gap_s for partition in led if (gap_s := trickle.gap_s(partition, signalled_s)) is not None}
    finally:
        if plan.signal == "sigstop":
            with suppress(psutil.Error):
                victim.send(signal.SIGCONT)
    summary = ", ".join(f"{gap_s * 1000:.0f} ms" for gap_s in gaps_s.values())
    bench.say(f"round {number} of {plan.rounds}: {plan.signal} of {victim.name}, leader of {led}: {summary}")
    await _until_back(store, victim, plan.signal)
    return Round(victim.name, gaps_s)


async def _until_writable(trickle: Trickle, led: Sequence[int], signalled_s: float, what: str) -> None:
    """Wait until every partition takes appends again, and a while longer."""
    deadline_s = signalled_s + RECOVERY_TIMEOUT_S
    while (
        any(trickle.gap_s(partition, signalled_s) is None for partition in led)
        or time.monotonic() < signalled_s + 2 * WATCH_S
    ):
        if time.monotonic() > deadline_s:
            raise BenchError(f"appends to partitions {led} have not resumed {RECOVERY_TIMEOUT_S:.0f} s after {what}")
        await asyncio.sleep(POLL_S)


async def _until_back(store: AsyncStore, victim: LocalNode, signal_name: str) -> None:
    """Wait until a node runs again, with a new process ID if it had exited, and all replicas have caught up."""
    if signal_name != "sigstop":
        deadline_s = time.monotonic() + RECOVERY_TIMEOUT_S
        while not await _has_restarted(store, victim):
            if time.monotonic() > deadline_s:
                raise BenchError(
                    f"node {victim.name} was not started again within {RECOVERY_TIMEOUT_S:.0f} s after {signal_name}; "
                    "run nodes under something that does, as `rewind-node dev` does after a kill"
                )
            await asyncio.sleep(POLL_S)
    await _until_caught_up(store)


async def _has_restarted(store: AsyncStore, victim: LocalNode) -> bool:
    try:
        status = await store.status()
    except RewindError:
        return False
    return any(node.name == victim.name and node.process != victim.process for node in local_nodes(status))


async def _until_caught_up(store: AsyncStore) -> None:
    """Wait until every node is up, every partition has a leader, and every replica has caught up."""
    deadline_s = time.monotonic() + RECOVERY_TIMEOUT_S
    while not _is_caught_up(status := await store.status()):
        if time.monotonic() > deadline_s:
            behind = [row["partition"] for row in status["partitions"] if not _is_row_caught_up(row)]
            down = [row["name"] for row in status["nodes"] if row["state"] != "up"]
            raise BenchError(
                f"replicas still lag after {RECOVERY_TIMEOUT_S:.0f} s (nodes {down}, partitions {behind}); "
                "see `rewind status`"
            )
        await asyncio.sleep(POLL_S)


def _is_caught_up(status: Mapping[str, Any]) -> bool:
    return all(row["state"] == "up" for row in status["nodes"]) and all(map(_is_row_caught_up, status["partitions"]))


def _is_row_caught_up(row: Mapping[str, Any]) -> bool:
    return row["leader"] is not None and all(
        replica["match"] is not None and row["commit"] - replica["match"] <= LAG_MAX for replica in row["replicas"]
    )
