"""The search for a planted bug: first its handwritten plan, if any, then seeds, until one shows it.

A bug is found if the checker reports a broken guarantee or the cluster does not recover. A failed assertion in the code
does not count, because the next such bug might not hit one. The seed must be clean without the bug.
A few bugs are left to an ordinary test, which must fail with them and pass without.
"""

import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain, count, islice
from pathlib import Path

from histories.uncompacted import DELETED_DATA_KEPT, LIVE_DATA_LOST
from histories.violations import Kind
from simulator.clients.group_operations import has_groups
from simulator.deletions import plans as deletions
from simulator.deletions.tags import plans as tags
from simulator.disasters import plans as disasters
from simulator.faults import elastic
from simulator.faults.identities import FIRST_SEED
from simulator.findings import (
    CALL_NEVER_ENDS,
    CONSUMER_BEHIND,
    ELASTIC,
    GROUP_BEHIND,
    NO_CATCH_UP,
    NO_SERVICE,
    OF_DISASTERS,
    OF_REVERTS,
    OF_TAGS,
    TERMS_RISE,
    WRONG_ANSWER,
)
from simulator.plan import Plan
from simulator.profiles import draw_plan, profile_of
from simulator.run import run

from planted import connections, consensus, limits, reverts, short_forms
from planted.plans import disaster_plans, group_plans
from planted.plans.focused_plans import FAMILIES, FAMILY_OF
from planted.plans.made_plans import PLANS, SHOWN_BY
from planted.plant import Plant, planted

COUNTED = frozenset(
    {
        *map(str, Kind),
        *ELASTIC,
        *OF_DISASTERS,
        *OF_REVERTS,
        *OF_TAGS,
        DELETED_DATA_KEPT,
        LIVE_DATA_LOST,
        WRONG_ANSWER,
        CALL_NEVER_ENDS,
        CONSUMER_BEHIND,
        GROUP_BEHIND,
        NO_CATCH_UP,
        NO_SERVICE,
        TERMS_RISE,
    }
)

SHOWN_BY_TEST = (
    disaster_plans.SHOWN_BY_TEST
    | group_plans.SHOWN_BY_TEST
    | connections.SHOWN_BY_TEST
    | consensus.SHOWN_BY_TEST
    | short_forms.SHOWN_BY_TEST
    | limits.SHOWN_BY_TEST
    | reverts.SHOWN_BY_TEST
)
VARIANTS = 30  # of a made plan, with other random choices: which of them shows a bug changes with the product
FOCUSED_PLANS = 40
TESTS = Path(__file__).parents[2]
RUN_TEST = """
import sys, pytest
from planted.catalogue import PLANTS
from planted.plant import planted
name, *arguments = sys.argv[1:]
clean = pytest.main(arguments) == pytest.ExitCode.OK
with planted(PLANTS[name]):
    found = pytest.main(arguments) == pytest.ExitCode.TESTS_FAILED
print(f"\\n{clean} {found}")
"""

Seed = int | str  # the number of a drawn plan, or the name and variant of a made one


@dataclass(frozen=True, slots=True)
class Catch:
    """The result of a search. `seed` shows the bug, None if none did; `crashes` counts seeds that crashed instead.

    `kinds` are the kinds of the seed's findings; `text` is the first finding, or the last crash. `clean`: the seed
    finds nothing without the bug.
    """

    plant: str
    seeds: int
    seed: Seed | None
    profile: str
    kinds: tuple[str, ...]
    text: str
    crashes: int
    clean: bool
    seconds: float

    @property
    def good(self) -> bool:
        """Whether the bug was found, on a seed that is clean without it."""
        return self.seed is not None and self.clean


def seeds_of(plant: Plant, lowest: int = 1) -> Iterator[int]:
    """Yield the campaign's seeds, from the first that a plant can show on, that are of its profiles and kind."""
    first = elastic.FIRST_SEED if plant.elastic else FIRST_SEED if plant.of_identity else 1
    first = disasters.FIRST_SEED if disasters.PROFILE in plant.profiles else first
    first = deletions.FIRST_SEED if deletions.PROFILE in plant.profiles else first
    first = tags.FIRST_SEED if tags.PROFILE in plant.profiles else first
    seeds = (seed for seed in count(max(first, lowest)) if profile_of(seed).name in plant.profiles)
    return (seed for seed in seeds if has_groups(draw_plan(seed).operations)) if plant.in_groups else seeds


def hunt(plant: Plant, seeds_max: int, lowest: int = 1) -> Catch:
    """Look for a bug on the seeds of its profiles, so many at most, and none below `lowest`.

    Plans that are made for it, or focused on its kind, come before the first seed.
    """
    if plant.name in SHOWN_BY_TEST:
        return _hunt_with_test(plant, *SHOWN_BY_TEST[plant.name])
    variants = range(VARIANTS if plant.name in SHOWN_BY and lowest <= 1 else 0)
    made = [f"{SHOWN_BY[plant.name]}, {variant}" for variant in variants]
    if plant.name in FAMILY_OF and lowest <= 1:
        made += [f"{FAMILY_OF[plant.name]}, {number}" for number in range(FOCUSED_PLANS)]
    return hunt_on(plant, chain(made, islice(seeds_of(plant, lowest), seeds_max if plant.profiles else 0)))


def _hunt_with_test(plant: Plant, file: str, test: str) -> Catch:
    """Run a test without a bug and with it. That takes a process of its own, because the caller may be a test too."""
    started = time.monotonic()
    # The plants have imported helpers before pytest could rewrite their asserts, which it would warn of.
    options = ["-q", "-p", "no:cacheprovider", "--assert=plain"]
    command = [sys.executable, "-c", RUN_TEST, plant.name, *options, f"{TESTS / file}::{test}"]
    output = subprocess.run(command, cwd=TESTS / "support", capture_output=True, text=True, check=True).stdout
    clean, found = (word == "True" for word in output.split()[-2:])
    seconds = round(time.monotonic() - started, 1)
    return Catch(plant.name, 1, test if found else None, "a test", ("the test fails",), output, 0, clean, seconds)


def _plan(seed: Seed) -> Plan:
    if isinstance(seed, int):
        return draw_plan(seed)
    name, _, number = seed.rpartition(", ")
    if name in FAMILIES:
        return FAMILIES[name](int(number))
    plan, variant = PLANS[name], int(number)
    faults = tuple(replace(fault, choice=fault.choice + variant) for fault in plan.faults)
    return replace(plan, seed=plan.seed + variant, faults=faults)


@cache
def _is_clean(seed: Seed) -> bool:
    """Return whether a seed finds nothing in the code as it is; many bugs show on the same few seeds."""
    return not run(_plan(seed)).findings


def hunt_on(plant: Plant, seeds: Iterable[Seed]) -> Catch:
    """Look for a bug on some seeds."""
    started = time.monotonic()
    tried = crashes = 0
    text = ""
    for seed in seeds:
        tried += 1
        with planted(plant):
            findings = run(_plan(seed)).findings
        shown = [finding for finding in findings if finding.kind in COUNTED]
        if shown:
            kinds = tuple(dict.fromkeys(finding.kind for finding in shown))
            clean = _is_clean(seed)
            seconds = round(time.monotonic() - started, 1)
            profile = "made for it" if isinstance(seed, str) else profile_of(seed).name
            return Catch(plant.name, tried, seed, profile, kinds, shown[0].text, crashes, clean, seconds)
        if findings:
            crashes += 1
            text = findings[0].text
    return Catch(
        plant.name, tried, None, "", (), text, crashes, clean=True, seconds=round(time.monotonic() - started, 1)
    )
