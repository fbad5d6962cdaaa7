"""The repository interface, and its implementation in memory for tests and the simulator."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from rewind_cluster.backups.errors import (
    MissingFileError,
    RepositoryFullError,
    UnreadableFileError,
    UnreadableFolderError,
)
from rewind_cluster.backups.names import new_chain, split_path

OnUnreadable = Callable[[UnreadableFolderError], None]


class StoredFile(NamedTuple):
    """A row of a listing. `path` is relative to the repository, with `/` between its parts."""

    path: str
    size: int


class HiddenFile(NamedTuple):
    """Stored bytes that no listing shows. `text` says what they are, such as "an old version".

    `is_temporary` marks the file of an unfinished write, which `delete` removes. The others need an operator.
    """

    path: str
    text: str
    is_temporary: bool = False


class Repository(Protocol):
    """Storage for backup files. Calls block, may come from several threads, and raise `RepositoryError`."""

    url: str

    def list_files(
        self, folder: str = "", after: str = "", on_unreadable: OnUnreadable | None = None
    ) -> list[StoredFile]:
        """Return the files below a folder, sorted by path; with `after`, only those that sort after that path.

        A subfolder that cannot be listed is skipped if its name cannot be a cluster's or a chain's. Otherwise its
        `UnreadableFolderError` is passed to `on_unreadable`, or raised without that. That of `folder` is always raised.
        """

    def hidden_files(self, folder: str = "") -> list[HiddenFile]:
        """Return what is stored below a folder but not listed: old versions, locked or not, and temporary files.

        An empty list means that there is nothing. If the storage does not tell, this raises `RepositoryError`.
        """

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file, or less if it ends earlier. Raises `MissingFileError` or `UnreadableFileError`."""

    def write(self, path: str, data: bytes) -> None:
        """Store a file atomically and durably. It replaces any file of that name. Raises `RepositoryFullError`."""

    def delete(self, path: str) -> None:
        """Delete a file, if it exists. A bucket with versioning or Object Lock keeps it as a hidden file."""


def folder_prefix(folder: str) -> str:
    """Return the text with which all paths below a folder begin."""
    return folder.removesuffix("/") + "/" if folder else ""


def report_unreadable(error: UnreadableFolderError, on_unreadable: OnUnreadable | None) -> None:
    """Skip, pass on or raise the error of a subfolder, as `Repository.list_files` specifies."""
    any_chain = new_chain(0, bytes)
    if split_path(f"{error.folder}file") or split_path(f"{error.folder}{any_chain}/file"):
        if on_unreadable is None:
            raise error
        on_unreadable(error)


class MemoryRepository:
    """A repository in a dictionary, `files`.

    `unreadable` has the paths of files that cannot be read, and of folders, with a final slash, that cannot be listed.
    `capacity_bytes` limits the size of all files. With `is_versioned`, deleted files move to `old_versions`.
    """

    def __init__(self) -> None:
        self.url = "memory"
        self.files: dict[str, bytes] = {}
        self.unreadable: set[str] = set()
        self.capacity_bytes: int | None = None
        self.is_versioned = False
        self.old_versions: dict[str, bytes] = {}

    def list_files(
        self, folder: str = "", after: str = "", on_unreadable: OnUnreadable | None = None
    ) -> list[StoredFile]:
        """Return the files below a folder, sorted by path."""
        prefix = folder_prefix(folder)
        skipped = tuple(sorted(path for path in self.unreadable if path.endswith("/")))
        for path in skipped:
            error = UnreadableFolderError(self.url, path, "Permission denied")
            if prefix.startswith(path):
                raise error
            if path.startswith(prefix) and path >= after[: len(path)]:
                report_unreadable(error, on_unreadable)
        return [
            StoredFile(path, len(data))
            for path, data in sorted(self.files.items())
            if path.startswith(prefix) and path > after and not path.startswith(skipped)
        ]

    def hidden_files(self, folder: str = "") -> list[HiddenFile]:
        """Return the old versions below a folder."""
        prefix = folder_prefix(folder)
        return [HiddenFile(path, "an old version") for path in sorted(self.old_versions) if path.startswith(prefix)]

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file."""
        if (data := self.files.get(path)) is None:
            raise MissingFileError(path)
        if path in self.unreadable:
            raise UnreadableFileError(path, "Input/output error")
        return data[start:end]

    def write(self, path: str, data: bytes) -> None:
        """Store a file."""
        if self.capacity_bytes is not None and sum(map(len, self.files.values())) + len(data) > self.capacity_bytes:
            raise RepositoryFullError(f"{self.url}: cannot write {path}: No space left on device")
        self.files[path] = data

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""
        if (data := self.files.pop(path, None)) and self.is_versioned:
            self.old_versions[path] = data
