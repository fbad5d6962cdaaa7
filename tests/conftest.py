"""Rules for every test: it has a tier, is never skipped, and sees no settings from outside.

In parallel runs (`pytest -n`) each worker has its own network namespace, so that ports never collide.
"""

import fcntl
import gc
import os
import signal
import socket
import struct
from collections.abc import Generator, Iterator
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path

import pytest
import structlog
from covered_paths import is_unchanged
from fork_server import forked_programs
from hypothesis import settings
from long_runs import IS_LONG
from tiers import QUICK_TIER, Share, share_of, tier_of

from rewind_cluster import fast
from rewind_node.testing import MemoryCluster

SIOCSIFFLAGS, IFF_UP = 0x8914, 0x1  # of <linux/sockios.h> and <net/if.h>: the quick tier needs no `ip`
GC_ALLOCATIONS = 10_000  # between two collections; at the usual 700 they take 4 % of a simulation
GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples, modulo one, spread neighbouring tests evenly
LONG_FOLDERS = {"deploy", "fuzz", "simulation"}
LONG_SHARE = 0.7  # long tests start within this fraction of the run, so that no core idles at the end

pytest.register_assert_rewrite("client_lab", "consensus", "node_cores", "node_storage")  # their asserts show values

# A machine that is shared by others is slow at times, which says nothing about the code under test.
settings.register_profile("rewind", deadline=None, print_blob=True)
settings.load_profile("rewind")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--fork-programs", action="store_true", help="start programs from fork servers, as -n does")
    parser.addoption("--all-cases", action="store_true", help="count all cases of the quick tier's files as quick")
    parser.addoption("--changed", action="store_true", help="leave out the slow tests of parts that have not changed")
    parser.addoption("--listing", type=Path, help="a file for the IDs of all tests but `tooling`, whatever -m selects")


def pytest_configure(config: pytest.Config) -> None:
    """Reset inherited settings that would change the programs under test.

    These are the `REWIND_` variables, the ignored SIGINT that a shell passes to its background jobs, and the allocator
    that CI gives its workers.
    """
    for name in [name for name in os.environ if name.startswith("REWIND_")]:
        del os.environ[name]
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(config, "workerinput"):
        for name in [name for name in os.environ if name.startswith(("PYTHONMALLOC", "MIMALLOC_"))]:
            del os.environ[name]
        _leave_the_shared_network()
        gc.set_threshold(0)  # until the tests are collected


def pytest_report_header() -> str:
    """Say whether the native module is in use, because an edit of its sources turns it off."""
    return f"rewind: {fast.IN_USE}"


def _leave_the_shared_network() -> None:
    """Give this pytest worker its own loopback device.

    This needs root. Without it the workers share their ports, and each cluster searches for free ones.
    """
    with suppress(PermissionError):
        os.unshare(os.CLONE_NEWNET)
        with socket.socket() as any_socket:
            fcntl.ioctl(any_socket, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))


@pytest.fixture(scope="session", autouse=True)
def _quick_starts(pytestconfig: pytest.Config) -> Iterator[None]:
    """In parallel runs, and with `--fork-programs`, fork nodes and commands from preloaded processes."""
    is_wanted = hasattr(pytestconfig, "workerinput") or pytestconfig.getoption("fork_programs")
    with forked_programs() if is_wanted else nullcontext():
        yield


@pytest.fixture(autouse=True)
def _default_logging() -> Iterator[None]:
    """Undo a test's logging setup. A node's `main` turns on caching, after which loggers keep their first level."""
    yield
    structlog.reset_defaults()


@pytest.fixture
def quiet_logs() -> None:
    """Keep the cores' log lines out of the tests' output."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))


@pytest.fixture(scope="session")
def default_partitions() -> int:
    """Return the number of partitions in modules without `MEMORY_PARTITIONS`. A folder may override this fixture."""
    return 2


@pytest.fixture(scope="module")
def memory(request: pytest.FixtureRequest, default_partitions: int) -> Iterator[MemoryCluster]:
    """Return a real node in memory that the tests of a module share."""
    with MemoryCluster(partitions=getattr(request.module, "MEMORY_PARTITIONS", default_partitions)) as cluster:
        yield cluster


@pytest.fixture
def fresh_memory(request: pytest.FixtureRequest, default_partitions: int) -> Iterator[MemoryCluster]:
    """Return a real node in memory for one test alone."""
    with MemoryCluster(partitions=getattr(request.module, "MEMORY_PARTITIONS", default_partitions)) as cluster:
        yield cluster


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file without quick tests if none of it runs. The libraries that it needs may be missing."""
    if not collection_path.match("test_*.py") or share_of(collection_path) is not Share.NOTHING:
        return None
    return config.option.markexpr == QUICK_TIER or (config.option.changed and is_unchanged(collection_path)) or None


def pytest_itemcollected(item: pytest.Function) -> None:
    """Mark a test with its tier, before `-m` selects."""
    if (tier := tier_of(item)) != "quick":
        item.add_marker(tier)
    elif item.get_closest_marker("processes"):
        item.add_marker(pytest.mark.xdist_group("ports"))  # one at a time: without root, all workers share their ports


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """In parallel runs, keep tests that share a module fixture on one worker, and interleave the rest."""
    items[:] = [item for item in items if IS_LONG or not item.get_closest_marker("long_only")]
    if config.getoption("changed"):
        items[:] = [item for item in items if tier_of(item) == "quick" or not is_unchanged(item.path)]
    if (listing := config.getoption("listing")) and os.environ.get("PYTEST_XDIST_WORKER", "gw0") == "gw0":
        listing.write_text("".join(f"{item.nodeid}\n" for item in items if not item.get_closest_marker("tooling")))
    for item in items:
        if _shares_a_fixture(item) and not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(str(item.path)))
    if hasattr(config, "workerinput"):
        places = {item: _start_order(number, item) for number, item in enumerate(items)}
        items.sort(key=places.__getitem__)


def _start_order(number: int, item: pytest.Item) -> float:
    """Return a test's start order, from 0 to 1, so that waiting tests run beside CPU-bound ones."""
    if item.get_closest_marker("xdist_group"):
        return 0
    is_long = item.get_closest_marker("processes") or LONG_FOLDERS.intersection(item.nodeid.split("/"))
    return number * GOLDEN_RATIO % 1 * (LONG_SHARE if is_long else 1)


def pytest_collection_finish() -> None:
    """Exempt the modules and the thousands of tests from garbage collection, because they live to the end."""
    gc.freeze()
    gc.set_threshold(GC_ALLOCATIONS)


def _shares_a_fixture(item: pytest.Item) -> bool:
    """Return whether a test uses a module fixture, such as a cluster or a long simulation."""
    assert isinstance(item, pytest.Function)
    used = item._fixtureinfo.name2fixturedefs.values()
    return any(fixture.scope == "module" for fixtures in used for fixture in fixtures)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """See `_refuse_skip`: this is for a test that skips itself or is marked so."""
    report = yield
    _refuse_skip(report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let one worker at a time import a file, so that only the first compiles it. Refuse a module that skips itself."""
    with ExitStack() as stack:
        if isinstance(collector, pytest.Module):
            fcntl.flock(stack.enter_context(collector.path.open("rb")), fcntl.LOCK_EX)
        report = yield
    _refuse_skip(report)
    return report


def _refuse_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    """Where `TESTS_NEVER_SKIP` is set, turn a skip or an expected failure into a failure: it proves nothing."""
    if report.skipped and os.environ.get("TESTS_NEVER_SKIP"):
        report.longrepr = f"{report.nodeid} was skipped or failed as expected: {report.longrepr}"
        report.outcome = "failed"
        report.__dict__.pop("wasxfail", None)
