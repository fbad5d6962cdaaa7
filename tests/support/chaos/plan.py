"""The fault plan of a run: which faults, when and for how long. It is drawn from a seed before the run starts.

Kinds are drawn without replacement from a bag that is refilled when empty, so all occur about equally often. A fault
can overlap with faults of other areas. It chooses its nodes only when it starts, because it prefers leaders. Its random
draws depend only on the seed and its number.
"""

from collections.abc import Iterable, Sequence
from random import Random

from chaos.faults.disk_faults import KINDS as DISK_KINDS
from chaos.faults.environment_faults import KINDS as ENVIRONMENT_KINDS
from chaos.faults.flood_faults import KINDS as FLOOD_KINDS
from chaos.faults.kinds import Capability, Fault, Kind
from chaos.faults.lasting_faults import KINDS as LASTING_KINDS
from chaos.faults.moving_faults import KINDS as MOVING_KINDS
from chaos.faults.network_faults import KINDS as NETWORK_KINDS
from chaos.faults.other_faults import KINDS as OTHER_KINDS
from chaos.faults.process_faults import KINDS as PROCESS_KINDS
from chaos.faults.process_faults import ROLLING

# All kinds that can be short.
KINDS = (*PROCESS_KINDS, *NETWORK_KINDS, *DISK_KINDS, *OTHER_KINDS, *ENVIRONMENT_KINDS, *FLOOD_KINDS)
ALL_KINDS = (*KINDS, *MOVING_KINDS, *LASTING_KINDS)
WARM_UP_S = 3.0
GAPS_S = (0.5, 4.0)
OVERLAP_CHANCE = 0.35
SHORT_SHARE = 0.45  # the fraction of its usual duration that a fault lasts in a short run
SHORT_GAPS_S = (0.1, 0.8)
SHORT_OVERLAP_CHANCE = 0.6


def available(kinds: Iterable[Kind], missing: dict[Capability, str]) -> list[Kind]:
    """Return the kinds of fault that need nothing that this machine lacks."""
    return [kind for kind in kinds if kind.needs not in missing]


def draw(seed: int, seconds: float, kinds: Sequence[Kind]) -> list[Fault]:
    """Return the faults of a run that lasts `seconds`."""
    random = Random(f"plan/{seed}")
    bag: list[Kind] = []
    faults: list[Fault] = []
    at_s = WARM_UP_S
    while at_s < seconds:
        if not bag:
            bag = random.sample(kinds, len(kinds))
        kind = bag.pop()
        for_s = random.uniform(*kind.seconds)
        faults.append(_fault(seed, len(faults) + 1, kind, at_s, for_s))
        if random.random() < OVERLAP_CHANCE:
            at_s += for_s * random.uniform(0.2, 0.8)
        else:
            at_s += for_s + random.uniform(*GAPS_S)
    return faults


def draw_each(seed: int, kinds: Sequence[Kind]) -> list[Fault]:
    """Return a run with one short fault of each kind."""
    random = Random(f"plan/{seed}")
    faults: list[Fault] = []
    at_s = WARM_UP_S
    for kind in random.sample(kinds, len(kinds)):
        for_s = random.uniform(*kind.seconds) * SHORT_SHARE
        faults.append(_fault(seed, len(faults) + 1, kind, at_s, for_s))
        overlaps = random.random() < SHORT_OVERLAP_CHANCE
        at_s += for_s * 0.5 if overlaps else for_s + random.uniform(*SHORT_GAPS_S)
    return faults


def scripted(seed: int, course: Iterable[tuple[float, str, float]]) -> list[Fault]:
    """Return a run with faults of these kinds, each with its start time and its duration."""
    kinds = {kind.name: kind for kind in ALL_KINDS}
    return [
        _fault(seed, number, kinds[name], at_s, for_s) for number, (at_s, name, for_s) in enumerate(course, start=1)
    ]


def rolling_upgrade(seed: int) -> list[Fault]:
    """Return a run in which all nodes are upgraded one by one, rolled back, and upgraded again."""
    up, back = ROLLING
    kinds = enumerate((up, back, up), start=1)
    return [_fault(seed, number, kind, number * kind.seconds[0], kind.seconds[0]) for number, kind in kinds]


def _fault(seed: int, number: int, kind: Kind, at_s: float, for_s: float) -> Fault:
    return Fault(number, kind, at_s, for_s, f"fault/{seed}/{number}")
