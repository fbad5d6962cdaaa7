"""The costly tests of parts that seldom change, and the paths that each covers.

CI runs them only if one of those paths, or the tests themselves, differ from the last release. The quick tier always
runs whole, so each part keeps the first case of each cheap test. Before a release, `./run ci all` runs everything.

As a program, this prints the steps of `.ci/run` that can be left out.
"""

import os
import re
import subprocess
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
GATEWAY = ("client/rewind/gateway", "client/rewind/formats", "tests/support/gateways")
BENCH = ("client/rewind/bench", "client/rewind/cli/bench.py")
EVENTSOURCING = ("client/rewind/eventsourcing",)
SQL = ("client/rewind/cli/sql", "client/rewind/arrow.py")
PLACEMENT = ("cluster/rewind_cluster/planning", "node/rewind_node/placement")
# The code that waits, handles signals, or uses sockets, threads and files in a way that differs between systems.
SYSTEM = (
    *("client/rewind/engine", "cluster/rewind_cluster/util", "client/rewind/gateway/server.py"),
    *(f"client/rewind/cli/{name}.py" for name in ("program", "terminal")),
    *(f"client/rewind/app/base/{name}.py" for name in ("background", "interrupts", "runtimes", "time_limits")),
    *("tests/platforms", "tests/support/platforms"),
)
STEPS = {
    "languages": (
        *(f"client/examples/{language}" for language in ("csharp", "go", "java")),
        *(*GATEWAY, "tests/client/gateway/other_languages.py"),
    ),
    "typescript": ("client/typescript", "docs/develop/typescript.md", *GATEWAY, "tests/client/gateway"),
    "browser": ("node/rewind_node/admin", "node/rewind_node/health", "tests/node/admin"),
    "windows": SYSTEM,
}
TESTS = {  # These are files or folders of the tiers `slow` and `root`.
    "tests/client/bench": BENCH,
    "tests/client/cli/moving": ("client/rewind/cli/moving", "client/rewind/formats"),
    "tests/client/cli/sql": SQL,
    "tests/client/cli/sql/test_guide.py": (*SQL, "docs/develop/sql.md"),
    "tests/client/engine": ("client/rewind/engine", "cluster/rewind_cluster/util"),
    "tests/client/eventsourcing": EVENTSOURCING,
    "tests/client/gateway": (*GATEWAY, "docs/develop/http.md", "docs/operate/gateway.md"),
    "tests/cluster/raft": ("cluster/rewind_cluster/raft", "cluster/rewind_cluster/entry.py", "tests/support/consensus"),
    "tests/fast/test_flipped_log_pages.py": (
        "cluster/rewind_cluster/fast",
        "node/rewind_node/storage/engine/lmdb_reader.py",
    ),
    "tests/node/maintenance/test_throttle.py": (
        *(f"node/rewind_node/{name}.py" for name in ("maintenance/pacing", "maintenance/throttle", "state/catch_up")),
        *("cluster/rewind_cluster/raft/leadership.py", "node/rewind_node/partition/applied"),
        *("node/rewind_node/storage/log/dropping.py", *PLACEMENT),
    ),
    "tests/node/storage/index": ("node/rewind_node/storage/index", "cluster/rewind_cluster/fast"),
    "tests/platforms": SYSTEM,
    "tests/processes/clients/test_eventsourcing_processes.py": EVENTSOURCING,
    "tests/processes/clients/test_many_callers.py": ("client/rewind/engine",),
    "tests/processes/clients/test_locust.py": ("tests/load",),
    **dict.fromkeys(
        (f"tests/processes/keys/test_{name}.py" for name in ("changing_keys", "reconnection_storm", "wire_encryption")),
        (
            "client/rewind/core/pool",
            "cluster/rewind_cluster/access",
            "node/rewind_node/keys",
            "node/rewind_node/*/key*",
        ),
    ),
    "tests/processes/measuring/test_bench_processes.py": BENCH,
    "tests/processes/network": (
        *("node/rewind_node/network", "node/rewind_node/formation/handshake.py", "node/rewind_node/admin/*.py"),
        *(
            "client/rewind/core/pool",
            "client/rewind/engine",
            "cluster/rewind_cluster/access",
            "cluster/rewind_cluster/util",
        ),
    ),
    **dict.fromkeys(
        (str(file.relative_to(ROOT)) for file in ROOT.glob("tests/simulation/test_checker*.py")),
        ("tests/support/histories",),
    ),
    "tests/simulation/test_lead_label_runs.py": PLACEMENT,
    "tests/simulation/test_wide_cluster.py": (*PLACEMENT, "cluster/rewind_cluster/raft", "node/rewind_node/network"),
}


@cache
def has_changed(*paths: str) -> bool:
    """Return whether paths differ from the last release, in the checkout here or in CHECKOUT. Without Git, they do."""
    (commit,) = re.findall(r"LAST_RELEASE = (\w+)", (ROOT / "tox.ini").read_text())
    git = ["git", "-C", os.environ.get("CHECKOUT", ROOT)]
    questions = ["diff", "--name-only", commit], ["ls-files", "--others", "--exclude-standard"]
    answers = (subprocess.run([*git, *each, "--", *paths], capture_output=True, check=False) for each in questions)
    return any(answer.returncode or answer.stdout for answer in answers)


@cache
def is_unchanged(test_file: Path) -> bool:
    """Return whether a file of tests is listed here, and covers nothing that has changed."""
    listed = [tests for tests in TESTS if test_file.is_relative_to(ROOT / tests)]
    return bool(listed) and not any(has_changed(tests, *TESTS[tests]) for tests in listed)


if __name__ == "__main__":
    print(*(step for step, paths in STEPS.items() if not has_changed(*paths)))  # noqa: T201 - its result
