"""The nemesis, as Jepsen calls it: it executes a fault plan in real time and logs each step."""

import time
from dataclasses import dataclass
from random import Random

from chaos.faults.kinds import Course, Fault, World
from chaos.work import now_us

TURN_S = 0.05
HEAL_S = 120.0  # for active faults to finish


@dataclass(slots=True)
class _ActiveFault:
    """An active fault. `due_s` is the time of its next step."""

    fault: Fault
    course: Course
    due_s: float


class Nemesis:
    """The scheduler of a run's faults, some of which overlap. Call `turn` repeatedly."""

    def __init__(self, world: World, faults: list[Fault], begun_s: float) -> None:
        self._world = world
        self._waiting = list(faults)
        self._active: list[_ActiveFault] = []
        self._begun_s = begun_s
        self._log = world.note

    @property
    def over(self) -> bool:
        """Whether all faults have run and are healed."""
        return not self._waiting and not self._active

    def turn(self) -> None:
        """Start the faults that are due, and step the active ones."""
        now_s = time.monotonic()
        busy = {each.fault.kind.area for each in self._active}
        for fault in list(self._waiting):
            if now_s < self._begun_s + fault.at_s:
                break
            if fault.kind.area not in busy:
                busy.add(fault.kind.area)
                self._waiting.remove(fault)
                self._begin(fault, now_s)
        for each in list(self._active):
            if time.monotonic() >= each.due_s:
                self._step(each)

    def _begin(self, fault: Fault, now_s: float) -> None:
        fault.begun_us = now_us()
        course = fault.kind.course(self._world, Random(fault.seed), fault.for_s)
        self._active.append(_ActiveFault(fault, course, now_s))

    def _step(self, each: _ActiveFault) -> None:
        def note(text: str) -> None:
            each.fault.story.append(text)
            self._log(f"{each.fault.kind.name}: {text}")

        self._world.note = note
        try:
            each.due_s = time.monotonic() + next(each.course)
        except StopIteration:
            each.fault.healed_us = now_us()
            self._active.remove(each)
        finally:
            self._world.note = self._log

    def give_up(self) -> None:
        """Drop the faults that have not started."""
        self._waiting.clear()
