"""The check that no node spins, which would take a core on a real machine and slows the simulator down."""

from simulator.findings import SPINS, Finding
from simulator.host import Host
from simulator.world import World

SECOND_US = 1_000_000
EMPTY_TURNS_MAX = 2000  # in a second. A node that sleeps between its turns, for a millisecond at least, does half.


class Spinning:
    """Counts the turns of each node that neither send nor commit, by simulated second."""

    def __init__(self, world: World) -> None:
        self.findings: list[Finding] = []
        self._world = world
        self._counts: dict[Host, tuple[int, int]] = {}  # a second, and the empty turns in it
        world.turn_listeners.append(self._after_turn)

    def _after_turn(self, host: Host) -> None:
        if not host.was_turn_empty:
            return
        second = self._world.now_us // SECOND_US
        counted_second, count = self._counts.get(host, (second, 0))
        count = count + 1 if counted_second == second else 1
        self._counts[host] = second, count
        if count > EMPTY_TURNS_MAX and not self.findings:
            text = f"{host.name} did over {EMPTY_TURNS_MAX} turns without a message or a commit in second {second}"
            self.findings.append(Finding(SPINS, text))
