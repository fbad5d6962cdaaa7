"""Planting a bug: the code of a function is swapped at run time.

Prefer `Returns`, which needs only the function's name. A `Change` patches its source, so the lines to replace must
occur exactly once, whatever their comments say. The function object stays the same, so modules that imported it by
name get the bug too.
"""

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import Any
from unittest import mock

import state_checks

MARKS = {"-": (True, False), "+": (False, True), " ": (True, True)}  # whether a line stands there before, and after
BETWEEN_HUNKS = "..."
COMMENT = re.compile(r"(^[-+]? *|  )#.*")


class PlantError(Exception):
    """A plant does not fit the code that it is meant for."""


@dataclass(frozen=True, slots=True)
class Change:
    """One function or property getter to change.

    `patch`: a line that begins with `-` is removed, with `+` added, and with a space kept; `...` separates hunks. Only
    relative indentation matters.
    """

    where: Callable[..., Any] | property
    patch: str


@dataclass(frozen=True, slots=True)
class Returns:
    """A function or property getter that does nothing but return a literal."""

    where: Callable[..., Any] | property
    value: object = None


@dataclass(frozen=True, slots=True)
class Plant:
    """One bug. `promise`: which promise of docs/reference/guarantees.md it breaks; 0 for cluster stability.

    `profiles`: those of `simulator.profiles` whose seeds are likely to show it. `in_groups` limits them to seeds with
    consumer groups, `of_identity` to those with cloned disks and address changes, `elastic` to those whose clusters
    grow and shrink.
    """

    name: str
    what: str
    why: str
    promise: int
    profiles: tuple[str, ...]
    changes: tuple[Change | Returns, ...]
    in_groups: bool = False
    of_identity: bool = False
    elastic: bool = False


@contextmanager
def planted(plant: Plant) -> Iterator[None]:
    """Plant a bug within the block. Raise `PlantError` if its patch does not apply."""
    with mock.patch.object(state_checks, "ENABLED", new=False), changed(*plant.changes):
        yield


@contextmanager
def changed(*changes: Change | Returns) -> Iterator[None]:
    """Change functions within the block. Unlike `planted`, it leaves the `check()` methods on."""
    with ExitStack() as stack:
        for change in changes:
            function = _function(change.where)
            stack.enter_context(_swapped(function, _variant(function, change)))
        yield


def _function(where: Callable[..., Any] | property) -> FunctionType:
    function = where.fget if isinstance(where, property) else where
    if not isinstance(function, FunctionType):
        raise PlantError(f"{where!r} is no function")
    return function


@contextmanager
def _swapped(function: FunctionType, code: CodeType) -> Iterator[None]:
    healthy = function.__code__
    function.__code__ = code
    try:
        yield
    finally:
        function.__code__ = healthy


def _variant(function: FunctionType, change: Change | Returns) -> CodeType:
    """Return a function's code as it is after a change."""
    source, first_line = inspect.getsourcelines(function)
    lines = _without_comments(textwrap.dedent("".join(source)))
    for hunk in _hunks(change.patch) if isinstance(change, Change) else ():
        _apply(lines, hunk, function.__qualname__)
    tree = ast.parse("\n".join(lines))
    (definition,) = tree.body
    assert isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef)
    definition.decorator_list = []
    if isinstance(change, Returns):
        definition.body = ast.parse(f"return {change.value!r}").body
    ast.increment_lineno(tree, first_line - 1)
    made: dict[str, FunctionType] = {}
    module = vars(sys.modules[function.__module__])
    exec(compile(tree, function.__code__.co_filename, "exec"), module, made)  # noqa: S102 - that is what planting is
    code = made[definition.name].__code__
    if code.co_freevars != function.__code__.co_freevars:
        raise PlantError(f"{function.__qualname__} is a closure, which cannot be changed")
    return code


def _without_comments(source: str) -> list[str]:
    """Return the lines that have code."""
    return [code for line in source.splitlines() if (code := COMMENT.sub("", line))]


def _hunks(patch: str) -> Iterator[list[str]]:
    """Yield the hunks of a patch, each as its lines."""
    hunk: list[str] = []
    for line in [*_without_comments(textwrap.dedent(patch)), BETWEEN_HUNKS]:
        if line != BETWEEN_HUNKS:
            hunk.append(line)
        elif hunk:
            yield hunk
            hunk = []


def _apply(lines: list[str], hunk: Sequence[str], where: str) -> None:
    old = [line[2:] for line in hunk if MARKS[line[0]][0]]
    new = [line[2:] for line in hunk if MARKS[line[0]][1]]
    windows = range(len(lines) - len(old) + 1)
    found = [start for start in windows if _dedented(lines[start : start + len(old)]) == _dedented(old)]
    if len(found) != 1:
        raise PlantError(f"{where} holds this {len(found)} times, not once:\n" + "\n".join(old))
    (start,) = found
    further = len(lines[start]) - len(lines[start].lstrip()) - (len(old[0]) - len(old[0].lstrip()))
    lines[start : start + len(old)] = [" " * further + line for line in new]


def _dedented(lines: Sequence[str]) -> str:
    return textwrap.dedent("\n".join(lines))
