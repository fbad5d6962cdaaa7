"""The tier of each test: quick (no marker), `slow` or `root`. It follows from where the test is and what it uses.

The quick tier runs the first case of every test, and leaves the other parameters to the slow tier. `SHARES` has the
exceptions. A test may also carry `slow` or `root` itself. The quick tier needs neither root nor a compiler.
With `--all-cases`, a file that has any quick test has all its tests in the quick tier, except those marked by hand.
"""

from enum import Enum, auto
from functools import cache
from pathlib import Path

import pytest

from rewind_cluster.fast import NATIVE

TESTS = Path(__file__).parents[1]
QUICK_TIER = "not slow and not root"  # as an argument of `pytest -m`


class Share(Enum):
    """The part of a file that is in the quick tier."""

    NOTHING = auto()
    FIRST_TEST = auto()  # the first case of its first test
    FIRST_CASES = auto()  # the first case of each test
    EVERYTHING = auto()


SHARES = {  # A file's own entry overrides that of its folder.
    "fast": Share.NOTHING if NATIVE is None else Share.FIRST_CASES,  # Without the module, its tests would compile it.
    "fast/test_building.py": Share.NOTHING,
    "fast/test_file_pages.py": Share.NOTHING,  # It needs a file system whose pages can be evicted.
    "fuzz": Share.NOTHING,
    # Real nodes: a failover, and every public call of both clients.
    "processes": Share.NOTHING,
    "processes/backups/test_s3_services.py": Share.FIRST_CASES,
    "processes/clients/test_both_clients.py": Share.EVERYTHING,
    "processes/failover/test_exactly_once.py": Share.FIRST_TEST,
    "processes/failover/test_leader_loss.py": Share.FIRST_TEST,
    "processes/guides/test_docstring_examples.py": Share.EVERYTHING,
    # The simulator: a whole run, and its checker.
    "simulation": Share.NOTHING,
    "simulation/test_checker.py": Share.FIRST_CASES,
    "simulation/test_seeds.py": Share.FIRST_TEST,
    # These need pandas, Polars, PyArrow or matplotlib, which take long to install.
    "client/bench/test_bench_command.py": Share.NOTHING,
    "client/bench/test_bench_texts.py": Share.NOTHING,
    "client/bench/test_chart.py": Share.NOTHING,
    "client/cli/sql/test_arrow.py": Share.NOTHING,
    "client/cli/sql/test_guide.py": Share.NOTHING,
    "client/cli/sql/test_parquet.py": Share.NOTHING,
    # Nearly all of their tests start programs or clusters.
    "client/cli/test_groups.py": Share.FIRST_TEST,
    "client/cli/test_program.py": Share.FIRST_TEST,
    "client/cli/test_tail.py": Share.FIRST_TEST,
    "client/test_application_examples.py": Share.FIRST_TEST,
    "client/eventsourcing/test_eventsourcing.py": Share.NOTHING,
    "node/core/handlers/test_operations.py": Share.FIRST_TEST,
    "node/health/test_health.py": Share.FIRST_TEST,
    "node/maintenance/test_gone_before.py": Share.FIRST_TEST,
    "node/maintenance/test_throttle.py": Share.FIRST_TEST,
    "node/placement": Share.FIRST_TEST,
    # Its second cases are those of the asyncio client.
    "client/stores/test_stores.py": Share.EVERYTHING,
}


@cache
def share_of(file: Path) -> Share | None:
    """Return the entry of `SHARES` that applies to a file, if any."""
    path = file.relative_to(TESTS)
    return next((SHARES[str(each)] for each in (path, *path.parents) if str(each) in SHARES), None)


def tier_of(test: pytest.Function) -> str:
    """Return `root`, `slow` or `quick`."""
    groups = [mark.args for mark in test.iter_markers("xdist_group")]
    if test.get_closest_marker("root") or "mount" in test.fixturenames or ("mounts",) in groups:
        return "root"
    if test.get_closest_marker("slow"):
        return "slow"
    default = Share.NOTHING if test.get_closest_marker("processes") else Share.FIRST_CASES
    share = share_of(test.path) or default
    if share is not Share.NOTHING and test.config.getoption("all_cases"):
        return "quick"
    return "quick" if _is_in(share, test) else "slow"


def _is_in(share: Share, test: pytest.Function) -> bool:
    is_first_case = not hasattr(test, "callspec") or not any(test.callspec.indices.values())
    match share:
        case Share.NOTHING:
            return False
        case Share.FIRST_TEST:
            return is_first_case and test.originalname == next(n for n in vars(test.module) if n.startswith("test_"))
        case Share.FIRST_CASES:
            return is_first_case
        case Share.EVERYTHING:
            return True
