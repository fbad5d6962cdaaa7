"""Plans: the options and the steps that a seed draws."""

from dataclasses import dataclass, field, fields
from random import Random
from typing import NamedTuple

STEP_COUNT = 32
WEIGHTS = (
    {"start": 4, "execute": 11, "execute_many": 3, "query": 6, "repeat": 6, "crowd": 4, "bulk": 3, "busy": 2}
    | {"old": 7, "old_timers": 1, "load": 3, "forget": 5, "erase": 2, "close": 3, "age": 1}
    | {"sell": 1, "repeat_late": 1, "repeat_across_erasure": 1.5, "delete": 1, "expire": 1.5, "replay": 0.5}
    | {"settle": 3, "idle": 2, "fire": 2, "redeploy": 1, "rebuild": 1, "redeliver": 1, "elect": 0.3}
)


def one_in(count):
    return field(default=False, metadata={"choices": (True, *[False] * (count - 1))})


def among(*choices):
    return field(default=choices[0], metadata={"choices": choices})


@dataclass(frozen=True)
class Options:
    """What stays the same throughout a run."""

    tenants: int = among(1, 1, 2)  # contexts, whose workers share their SQLite files
    partitions: int = among(1, 3)
    has_asyncio: bool = one_in(2)
    is_ordered: bool = one_in(2)
    has_retention: bool = one_in(2)
    # The codec.
    is_joined: bool = one_in(2)
    has_subclass_apart: bool = one_in(6)  # In a joined codec, a subclass is in another part than its base.
    accepts_erased: bool = one_in(2)
    has_personal_metadata: bool = one_in(2)
    converts_to_subclasses: bool = one_in(2)
    # The commands.
    is_partial: bool = among(True, True, False)
    begins_at_closing: bool = one_in(2)
    has_short_ids: bool = one_in(3)  # With `begins_at`, `id_lifetime` is zero.
    # The workers.
    is_narrowed: bool = one_in(2)
    begins_late: bool = one_in(3)  # The groups begin with `after=NOW`, in mid-history.
    runs_workers: bool = one_in(4)  # `Workers` runs beside `settle`.
    shares_target: bool = one_in(3)
    copies_without_owner: bool = one_in(4)  # This has no effect on a shared target.
    postgresql: str = ""  # It is never drawn. With a server's URL, the read model is there, and has parallel runners.

    def __post_init__(self):
        if self.postgresql:  # Parallel runners need several partitions, also while a failure is shrunk.
            vars(self).update(partitions=3, is_ordered=False)


class Step(NamedTuple):
    """A step draws from a seed of its own, so that it stays the same when others are left out."""

    name: str
    seed: int


class Plan(NamedTuple):
    seed: int
    options: Options
    steps: tuple[Step, ...]


def draw_plan(seed, postgresql=""):
    random = Random(seed)
    drawn = {each.name: random.choice(each.metadata["choices"]) for each in fields(Options) if each.metadata}
    options = Options(**drawn, postgresql=postgresql)
    names = random.choices(list(WEIGHTS), WEIGHTS.values(), k=STEP_COUNT)
    return Plan(seed, options, tuple(Step(name, random.getrandbits(32)) for name in names))
