"""The interface of a repository, and what its implementations share."""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from rewind_cluster.backups.errors import (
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
