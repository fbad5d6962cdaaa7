"""The benchmark of the Python work in one append."""

import re

import core_cost
import pytest
from click.testing import CliRunner


def calls_of_nodes(*options: str) -> float:
    result = CliRunner().invoke(core_cost.main, ["--partitions", "2", "--rounds", "3", *options])
    assert result.exit_code == 0, result.output
    found = re.match(r"nodes: [\d.]+ µs, ([\d.]+) calls, \d+ bytecodes an append\nclient: ", result.output)
    assert found, result.output
    return float(found[1])


def test_appends_that_share_an_entry_share_its_calls() -> None:
    alone = calls_of_nodes("--appends", "1")
    together = calls_of_nodes("--appends", "40", "--events", "2", "--read")

    assert 0 < together < alone


def test_a_command_costs_more_than_its_append() -> None:
    assert calls_of_nodes("--appends", "2", "--commands", "4") > calls_of_nodes("--appends", "2")


@pytest.mark.slow  # The figures are those of the native module.
@pytest.mark.parametrize(("options", "calls"), [([], 113), (["--commands", "8"], 287)], ids=["append", "command"])
def test_the_calls_of_the_nodes_have_not_grown_by_a_tenth(options, calls):
    assert calls_of_nodes("--partitions", "4", "--appends", "4", "--rounds", "10", *options) <= 1.1 * calls
