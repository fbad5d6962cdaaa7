"""The layout: source files know each other in no circle and never through a wall, and no folder is crowded."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGES = ("cluster/rewind_cluster", "node/rewind_node", "client/rewind")
TOP_FOLDERS = ("client", "cluster", "deploy", "node", "tests")  # beside them lie environments, builds and nodes' data
ENTRIES_MAX = 30  # files and folders in a folder: more are not taken in at a glance

WALLS = {  # what begins so imports nothing that begins so
    "rewind_cluster": ("rewind", "rewind_node"),
    "rewind_node": ("rewind",),
    "rewind": ("rewind_node",),
    "rewind_node.storage": ("rewind_node.clients", "rewind_node.partition", "rewind_node.peers", "rewind_node.state"),
    "rewind_node.partition": ("rewind_node.peers", "rewind_node.replicas", "rewind_node.state"),
    "rewind.core": ("rewind.aio", "rewind.bench", "rewind.blocking", "rewind.cli", "rewind.engine"),
    "rewind.engine": ("rewind.aio", "rewind.bench", "rewind.blocking", "rewind.cli"),
    "rewind.blocking": ("rewind.aio", "rewind.bench", "rewind.cli"),
    "rewind.aio": ("rewind.bench", "rewind.blocking", "rewind.cli"),
}
BELOW_RAFT = {"rewind_cluster.clock", "rewind_cluster.entry", "rewind_cluster.errors", "rewind_cluster.wire"}


def modules() -> dict[str, Path]:
    """Return all source files by their modules' names."""
    found = {}
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            parts = path.relative_to((ROOT / package).parent).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


def imports(name: str, path: Path, known: dict[str, Path]) -> Iterator[str]:
    """Yield the modules that one imports anywhere, for type checkers only as well."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.module, f"{name}: a relative import, which this test does not follow"
            for each in node.names:
                inner = f"{node.module}.{each.name}"
                yield inner if inner in known else node.module


@pytest.fixture(scope="module")
def graph() -> dict[str, set[str]]:
    """Return what each module imports of the three packages."""
    known = modules()
    return {name: set(imports(name, path, known)) & known.keys() - {name} for name, path in known.items()}


def reached(graph: dict[str, set[str]], start: str) -> set[str]:
    """Return all that a module imports, directly or through others."""
    found: set[str] = set()
    left = [start]
    while left:
        new = graph[left.pop()] - found
        found |= new
        left.extend(new)
    return found


def test_no_files_import_each_other_in_a_circle(graph: dict[str, set[str]]) -> None:
    reach = {name: reached(graph, name) for name in graph}

    circles = {frozenset(other for other in reach[name] if name in reach[other]) for name in graph} - {frozenset()}

    assert [sorted(circle) for circle in circles] == []


def test_rooms_know_only_what_lies_below_them(graph: dict[str, set[str]]) -> None:
    def is_within(name: str, room: str) -> bool:
        return name == room or name.startswith(f"{room}.")

    broken = [
        f"{name} imports {other}"
        for room, forbidden in WALLS.items()
        for name in graph
        if is_within(name, room)
        for other in graph[name]
        if any(is_within(other, each) for each in forbidden)
    ]

    assert len(graph) > 150
    assert broken == []


def test_consensus_imports_only_what_is_listed_for_it(graph: dict[str, set[str]]) -> None:
    raft = {name for name in graph if f"{name}.".startswith("rewind_cluster.raft.")}

    assert {other for name in raft for other in graph[name]} - raft == BELOW_RAFT


def entries(folder: Path) -> list[Path]:
    """Return what is in a folder, without what tools leave there."""
    return [path for path in folder.glob("[!.]*") if path.name != "__pycache__" and path.suffix != ".so"]


def folders(top: Path) -> Iterator[Path]:
    """Yield a folder and all below it."""
    yield top
    for path in entries(top):
        if path.is_dir():
            yield from folders(path)


def test_each_folder_can_be_taken_in_at_a_glance() -> None:
    found = [ROOT, *(folder for top in TOP_FOLDERS for folder in folders(ROOT / top))]

    counts = {str(folder.relative_to(ROOT)): len(entries(folder)) for folder in found}

    assert len(counts) > 50
    assert {folder: count for folder, count in counts.items() if count > ENTRIES_MAX} == {}
