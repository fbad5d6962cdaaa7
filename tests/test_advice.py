"""No message advises giving up data, and each section of the manual that a message names exists."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from manual import headings

ROOT = Path(__file__).parents[1]
PACKAGES = ("client/rewind", "cluster/rewind_cluster", "node/rewind_node")
PLACE = r"\b(director(y|ies)|data-dir|folder|volume|disk|context)\b"
DESTRUCTIVE = re.compile(
    rf"\bempt(y|ied)\b.*{PLACE}|{PLACE}.*\bempty\b|\b(start|starts) empty\b|\bput it back\b|--replicas 1\b"
    rf"|\b(remove|delete|empty|wipe) (it|them|this one)\b|(?-i:\b(remove|delete|wipe) (the|this|that|its) {PLACE})"
    r"|\breplace (the|this) node\b|\bkubectl delete\b|\brm -r",
    re.IGNORECASE,
)
# A part of each message that may match, and why it endangers no event.
HARMLESS = (
    "stay there until you delete it",  # the benchmark's own context
    "looks like a row: remove it",  # a line of the user's file
    "is all of its metadata: remove it",  # a field of the user's file
    "needs a password; remove it",  # the password
    "Fill an empty data directory",  # A restore refuses any other.
    "`kubectl delete node MACHINE`",  # This leaves the volumes.
    "`kubectl delete pvc … …`",  # These claims have never had a volume,
    "`kubectl delete statefulset … …`",  # and these are their pods.
    "all volumes of the cluster are gone",
    "is left from a removed node",  # A node is removed only when the others have its data.
)


@cache
def messages() -> list[tuple[str, str]]:
    """Return the file and the text of each string in the source, except docstrings. Fields are left out."""
    paths = (path for package in PACKAGES for path in sorted((ROOT / package).rglob("*.py")))
    return [(path.name, text) for path in paths for text in strings(ast.parse(path.read_text("utf-8")))]


def strings(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.JoinedStr):
        yield "".join(part.value if isinstance(part, ast.Constant) else "…" for part in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from strings(child)


@pytest.mark.parametrize(
    "text",
    [
        "enlarge its volume, or let it rejoin with an empty directory",
        "is down: start it, or remove it",
        "copy its data directory, then empty it",
        "put it back, or replace the node",
        "delete the folder …",
    ],
)
def test_the_pattern_finds_destructive_advice(text):
    assert DESTRUCTIVE.search(text)


@pytest.mark.slow
def test_only_harmless_messages_speak_of_emptying_or_removing():
    found = [(file, text) for file, text in messages() if DESTRUCTIVE.search(text)]

    assert [(file, text) for file, text in found if not any(part in text for part in HARMLESS)] == []
    assert [part for part in HARMLESS if not any(part in text for _, text in found)] == []


@pytest.mark.slow
def test_each_section_that_a_message_names_exists():
    named = {found for _, text in messages() for found in re.findall(r'"([^"]+)" in the (runbook|manual)', text)}

    known = {"runbook": headings("runbook.md"), "manual": headings("*.md")}
    assert len(named) > 5
    assert [(title, book) for title, book in named if title not in known[book]] == []
