"""The tier of each test: quick (no marker), `slow` or `root`. It follows from where the test is and what it uses.

A test may also carry `slow` or `root` itself. The quick tier needs neither root nor a compiler.
"""

from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
SLOW_FOLDERS = ("fast/", "fuzz/", "simulation/")
QUICK_FILES = (  # although they start real nodes, or lie in a slow folder
    "processes/clients/test_both_clients.py",
    "processes/failover/test_exactly_once.py",
    "processes/failover/test_leader_loss.py",
    "processes/guides/test_docstring_examples.py",
    "simulation/test_checker.py",
    "simulation/test_found_by_simulation.py",
    "simulation/test_small_runs.py",
)
SEEDS_FILE = "simulation/test_seeds.py"
QUICK_SEED_CASES = 5  # the first parameters of each test in that file


def tier_of(test: pytest.Function) -> str:
    """Return `root`, `slow` or `quick`."""
    groups = [mark.args for mark in test.iter_markers("xdist_group")]
    if test.get_closest_marker("root") or "mount" in test.fixturenames or ("mounts",) in groups:
        return "root"
    if test.get_closest_marker("slow"):
        return "slow"
    file = test.path.relative_to(TESTS).as_posix()
    if file == SEEDS_FILE:
        case = max(test.callspec.indices.values()) if hasattr(test, "callspec") else 0
        return "quick" if case < QUICK_SEED_CASES else "slow"
    if file in QUICK_FILES:
        return "quick"
    return "slow" if file.startswith(SLOW_FOLDERS) or test.get_closest_marker("processes") else "quick"
