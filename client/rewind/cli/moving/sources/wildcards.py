"""Wildcards in the names of an import's files, which the shells of Windows leave to the program.

`glob` would silently pass over a folder that it cannot list, and would follow links in circles.
"""

import fnmatch
import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from rewind.cli.moving.sources.formats import LIKE_A_DATABASE, entries_of
from rewind.errors import InvalidArgument
from rewind_cluster.util.files import is_directory

WILDCARDS = frozenset("*?")  # Brackets are none in those shells.


def expand_wildcards(name: str) -> list[str]:
    """Return the sorted matches of a name with `*` or `?`.

    As in DuckDB, `**` stands for any number of folders, and at the end for all files in them. A file that symbolic
    links give several names is returned once, by the name with the fewest links.
    """
    if WILDCARDS.isdisjoint(name) or LIKE_A_DATABASE.search(name) or os.path.lexists(name):
        return [name]
    parts = Path(name).parts
    # A folder is a source too, so with `**` its files would be read twice.
    matches = {each for each in _matches(Path(), parts, frozenset()) if "**" not in parts or not each.is_dir()}
    by_file = {os.path.realpath(each): str(each) for each in sorted(matches, key=_links_and_name, reverse=True)}
    if not by_file:
        raise InvalidArgument(f"no file matches {name}")
    return sorted(by_file.values())


def _matches(path: Path, parts: Sequence[str], above: frozenset[Path]) -> Iterator[Path]:
    """Yield what matches below a path. `above` has the folders that `**` has entered on the way there."""
    if not parts:
        with suppress(FileNotFoundError, NotADirectoryError):
            path.lstat()
            yield path
    elif WILDCARDS.isdisjoint(parts[0]):
        yield from _matches(path / parts[0], parts[1:], above)
    elif parts[0] != "**":
        for entry in _named(path, parts[0]):
            yield from _matches(entry, parts[1:], above)
    elif is_directory(path) and (real := path.resolve()) not in above:
        yield from _matches(path, parts[1:] or ["*"], above)
        for entry in _named(path, "*"):
            yield from _matches(entry, parts, above | {real})


def _named(folder: Path, pattern: str) -> Iterator[Path]:
    """Yield the entries whose names match. Only a pattern that begins with a dot matches a hidden one."""
    for entry in entries_of(folder) if is_directory(folder) else ():
        is_hidden = entry.name.startswith(".") and not pattern.startswith(".")
        if not is_hidden and fnmatch.fnmatch(entry.name, pattern.replace("[", "[[]")):
            yield entry


def _links_and_name(path: Path) -> tuple[int, Path]:
    return sum(each.is_symlink() for each in (path, *path.parents)), path
