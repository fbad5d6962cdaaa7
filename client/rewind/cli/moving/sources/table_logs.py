"""The logs of Delta, Iceberg and Hudi tables, whose directories keep the files of deleted and replaced rows.

Such a directory is refused, unless Delta's log shows that all its files are current.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import unquote

from rewind.errors import InvalidArgument
from rewind_cluster.util.files import is_directory


def check_table_log(path: Path, files: Sequence[Path]) -> None:
    """Refuse a directory of such a table, unless its log shows that all rows of the `files` belong to it."""
    if not path.is_dir():
        return
    resolved = [file.parent.resolve() / file.name for file in files]
    for folder in sorted({folder for file in resolved for folder in file.parents}):
        try:
            kind = _kind_with_old_rows(folder, resolved)
        except OSError as error:
            raise InvalidArgument(
                f"{error.filename} cannot be read, and may be the log of a table whose files hold rows that were "
                f"deleted or replaced: {error.strerror}; allow that, or name the files that are current"
            ) from None
        if kind:
            raise InvalidArgument(
                f"{folder} is a table of {kind}, whose files may hold rows that were deleted or replaced: export the "
                "table as plain Parquet, or name the files that are current"
            )


def _kind_with_old_rows(folder: Path, files: Sequence[Path]) -> str | None:
    """Return the kind of table that a folder is, unless it is none, or those of the `files` below it are current."""
    if is_directory(folder / ".hoodie"):
        return "Hudi"
    if folder.name == "data" and _matching(folder.parent / "metadata", "*.metadata.json"):
        return "Iceberg"
    if is_directory(folder / "_delta_log") and {f for f in files if folder in f.parents} - _live_files(folder):
        return "Delta"
    return None


def _matching(folder: Path, pattern: str) -> list[Path]:
    return sorted(each for each in folder.iterdir() if each.match(pattern)) if is_directory(folder) else []


def _live_files(table: Path) -> set[Path]:
    """Return the files that a Delta table has whole, by its plain commits. What is not understood counts as none."""
    live: set[Path] = set()
    try:
        for number, commit in enumerate(_matching(table / "_delta_log", "*.json")):
            if int(commit.stem) != number:
                return set()
            with commit.open("rb") as lines:
                for action in map(json.loads, filter(bytes.strip, lines)):
                    settings = action.get("metaData", {}).get("configuration", {})
                    if settings.get("delta.columnMapping.mode", "none") != "none":
                        return set()
                    if removed := action.get("remove"):
                        live.discard(table / unquote(removed["path"]))
                    if (added := action.get("add")) and not added.get("deletionVector"):
                        live.add(table / unquote(added["path"]))
    except ValueError, LookupError, TypeError, AttributeError:
        return set()
    return live
