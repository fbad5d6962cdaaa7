"""The checker stays sharp: bugs planted in the code as it is shipped are found.

Here are only a few that are found quickly. `tox -e planted` hunts them all.
"""

import pytest
from planted.catalogue import PLANTS
from planted.hunt import COUNTED, hunt
from planted.plant import Change, Plant, PlantError, Returns, planted
from planted.two_leaders import two_leaders_plan
from simulator import short_runs
from simulator.run import run

SEEDS_MAX = 40
FORSAKEN = (
    "acknowledged by index alone",
    "applied before it is committed",
    "deposed leader answers reads",
    "leader counts itself twice",
    "read without a round",
)


def test_every_planted_bug_fits_the_code() -> None:
    misfits = []
    for name, plant in PLANTS.items():
        try:
            with planted(plant):
                pass
        except PlantError as error:
            misfits.append(f"{name}: {error}")

    assert misfits == []


@pytest.mark.parametrize("name", ["stale mark written all the same", "stream subscription starts at its beginning"])
@pytest.mark.tooling
def test_a_planted_bug_is_found_and_its_seed_is_clean_without_it(name: str) -> None:
    catch = hunt(PLANTS[name], SEEDS_MAX, short_runs.FIRST_SEED)

    assert catch.good, catch


@pytest.mark.parametrize("name", FORSAKEN)
def test_a_planted_bug_of_leaders_is_found_where_there_are_two(name: str) -> None:
    plan = two_leaders_plan()

    with planted(PLANTS[name]):
        findings = run(plan).findings

    assert {finding.kind for finding in findings} & COUNTED


def sound(number: int) -> str:
    if number > 1:  # Patches ignore comments,
        # also on lines of their own.
        return "many"
    if number > 0:
        return "one"
    return "none"


def patched(patch: str) -> Plant:
    """Return a plant in the function above."""
    return Plant("", "", "", 0, (), (Change(sound, patch),))


def test_a_patch_takes_out_puts_in_and_keeps_lines() -> None:
    patch = """
      if number > 1:
    -     return "many"
    +     return "several"
    ...
    + if number == 0:
    +     return "nothing"
      return "none"
    """

    with planted(patched(patch)):
        assert [sound(number) for number in (2, 1, 0, -1)] == ["several", "one", "nothing", "none"]
    assert [sound(number) for number in (2, 1, 0, -1)] == ["many", "one", "none", "none"]


def test_a_function_can_be_replaced_without_quoting_it() -> None:
    with planted(Plant("", "", "", 0, (), (Returns(sound, "some"),))):
        assert sound(0) == sound(2) == "some"
    assert sound(0) == "none"


def test_a_plant_whose_lines_are_gone_is_refused() -> None:
    with pytest.raises(PlantError, match="0 times"), planted(patched("- if number > 2:\n+ if False:")):
        pass


def test_a_plant_whose_lines_stand_there_twice_is_refused() -> None:
    def twice(number: int) -> int:
        number += 1
        number += 1
        return number

    plant = Plant("", "", "", 0, (), (Change(twice, "- number += 1"),))

    with pytest.raises(PlantError, match="2 times"), planted(plant):
        pass
