"""Searches of a node's files, as `rewind-node dump --search` makes them. A plain one would miss compressed rows."""

from contextlib import suppress
from pathlib import Path

from rewind_node.tools.dump.search import contents


def searchable_bytes(file: Path) -> bytes:
    """Return a file's bytes and those in its frames, or none if a defragmentation has just deleted it."""
    with suppress(FileNotFoundError):
        return b"\n".join(content.data for content in contents(file))
    return b""


def files_with(value: bytes, *folders: Path) -> list[Path]:
    """Return the files in some folders that hold a value. A test must find it before it relies on its absence."""
    files = sorted(file for folder in folders for file in folder.rglob("*") if file.is_file())
    return [file for file in files if value in searchable_bytes(file)]
