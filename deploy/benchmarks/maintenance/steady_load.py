"""A steady rate of appends that runs until it is stopped, with figures for each time slice.

Two client processes alternate, one slice each: while one waits for the last answers of its slice, the other has started
the next on time, so that appends wait only for the cluster. Latency counts from each append's scheduled start. A thread
hands out the slices and collects their results, which leaves the main thread free for the scenario.
"""

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Self

from rewind.bench.figures import MeasuredRun, figures_of
from rewind.bench.fleet import Fleet, next_start_s
from rewind.bench.nodes import Usage
from rewind.bench.plan import ENDLESS, Target, new_tag
from rewind.bench.tasks import AppendTask, EventSpec, Pace, TaskResult

SLICE_S = 1.0
PROCESSES = 2
IN_FLIGHT = 8192  # nearly a second at the usual rate, so that slow appends do not delay the next ones
IN_FLIGHT_UNPACED = 512  # as in the workload `singles`
JOIN_S = 60.0  # for the last answers: beyond the timeout of every call
LATENCIES = ("append p50, ms", "append p99, ms", "append max, ms")


@dataclass(frozen=True, slots=True)
class Slice:
    """The results of the appends scheduled within one slice. `middle_s`: its midpoint on the monotonic clock."""

    middle_s: float
    outcome: TaskResult


class SteadyLoad:
    """A context manager that appends at a steady rate, or with None at full speed, until `end` or the block's exit."""

    def __init__(self, target: Target, rate: float | None, event_bytes: int) -> None:
        self._fleet = Fleet(target.client(paced=True).line(), PROCESSES)
        self._rate = rate
        self._event_bytes = event_bytes
        self._tag = new_tag("steady")
        self._over = threading.Event()
        self._error: Exception | None = None
        self._slices: list[Slice] = []
        self._began_s = 0.0
        self._thread = threading.Thread(target=self._run, name="steady load", daemon=True)

    def __enter__(self) -> Self:
        self._fleet.__enter__()
        self._began_s = next_start_s()
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._over.set()
        self._fleet.__exit__(kind, error, trace)  # immediate after an error, which also stops the thread
        self._thread.join(JOIN_S)

    def check(self) -> None:
        """Raise what has ended the load, if anything has."""
        if self._error is not None:
            raise self._error

    def end(self) -> list[Slice]:
        """Stop after the current slice, and return all slices."""
        self._over.set()
        self._thread.join(JOIN_S)
        self.check()
        return self._slices

    def _run(self) -> None:
        try:
            for number in range(PROCESSES):
                self._give(number)
            number = 0
            while not self._over.is_set():
                outcome = self._fleet.processes[number % PROCESSES].outcome()
                self._slices.append(Slice(self._begins_s(number) + SLICE_S / 2, outcome))
                if not self._over.is_set():
                    self._give(number + PROCESSES)
                number += 1
        except Exception as error:  # noqa: BLE001 - the main thread raises it, whatever it is
            self._error = error

    def _give(self, number: int) -> None:
        events = EventSpec(f"{self._tag}-{number}", self._event_bytes, 1, "none", 1)
        in_flight = IN_FLIGHT if self._rate else IN_FLIGHT_UNPACED
        pace = Pace(self._begins_s(number), SLICE_S, ENDLESS, in_flight, self._rate)
        self._fleet.processes[number % PROCESSES].give(AppendTask(pace, events))

    def _begins_s(self, number: int) -> float:
        return self._began_s + number * SLICE_S


def figures_between(slices: Sequence[Slice], from_s: float, until_s: float) -> dict[str, float]:
    """Return the figures of the slices whose middle lies within a time; nothing where none does.

    The rate counts the acknowledged appends that were scheduled in that time, so it is the requested rate if that was
    kept.
    """
    outcomes = [each.outcome for each in slices if from_s <= each.middle_s < until_s]
    if not outcomes:
        return {}
    run = MeasuredRun(outcomes, Usage(), Usage())
    seconds = len(outcomes) * SLICE_S
    found = {
        "seconds": seconds,
        "appends a second": run.done["append"] / seconds,
        "slowest second": min(each.done.get("append", 0) for each in outcomes) / SLICE_S,
        "failed or not begun in time": float(sum(run.failures.values())),
    }
    return found | {name: value for name, value in figures_of(run).items() if name in LATENCIES}
