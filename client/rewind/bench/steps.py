"""Steps of load: the verdict on each of several rates."""

from collections.abc import Sequence
from dataclasses import dataclass

from rewind.bench.figures import Findings, MeasuredRun

REACHED_SHARE_MIN = 0.95  # A run's time includes the wait for its last answers, so it stays a little below its rate.


@dataclass(frozen=True, slots=True)
class Step:
    """The results at one rate. `objection` says why the rate did not hold, and is empty if it did."""

    rate: float
    reached: float
    p99_ms: float | None
    objection: str
    found: Findings


def judge(rate: float, p99_max_ms: float | None, planned: int, runs: Sequence[MeasuredRun], found: Findings) -> Step:
    """Return the verdict on a rate. Its p99 is that of the slowest kind of operation, over all runs together."""
    reached = sum(run.done.total() for run in runs) / sum(run.seconds for run in runs)
    p99_ms = max((each.quantile_ms(99) for each in found.latencies.values() if each.count), default=None)
    objection = ""
    if found.failures:
        objection = ", ".join(f"{count:,} {name}" for name, count in found.failures.items())
    elif p99_ms is None or reached < REACHED_SHARE_MIN * rate:
        objection = "the rate was not reached"
    elif p99_max_ms is not None and p99_ms > p99_max_ms:
        objection = f"p99 is over {p99_max_ms:g} ms"
    elif len(runs) < planned:
        objection = f"only {len(runs)} of {planned} runs have finished"
    return Step(rate, reached, p99_ms, objection, found)


def highest_held(steps: Sequence[Step]) -> Step | None:
    """Return the step of the highest rate that held."""
    return max((step for step in steps if not step.objection), key=lambda step: step.rate, default=None)
