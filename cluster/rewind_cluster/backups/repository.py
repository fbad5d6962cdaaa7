"""The repository interface, and its implementation in memory for tests and the simulator."""

from typing import NamedTuple, Protocol

from rewind_cluster.backups.errors import MissingFileError


class StoredFile(NamedTuple):
    """A row of a listing. `path` is relative to the repository, with `/` between its parts."""

    path: str
    size: int


class Repository(Protocol):
    """Storage for backup files. Calls block, may come from several threads, and raise `RepositoryError`."""

    url: str

    def list_files(self, folder: str = "", after: str = "") -> list[StoredFile]:
        """Return the files below a folder, sorted by path; with `after`, only those that sort after that path."""

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file, or less of it if the file ends earlier. Raises `MissingFileError`."""

    def write(self, path: str, data: bytes) -> None:
        """Store a file atomically and durably. It replaces any file of that name."""

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""


class MemoryRepository:
    """A repository in a dictionary, `files`."""

    def __init__(self) -> None:
        self.url = "memory"
        self.files: dict[str, bytes] = {}

    def list_files(self, folder: str = "", after: str = "") -> list[StoredFile]:
        """Return the files below a folder, sorted by path."""
        prefix = folder.removesuffix("/") + "/" if folder else ""
        files = sorted(self.files.items())
        return [StoredFile(path, len(data)) for path, data in files if path.startswith(prefix) and path > after]

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file."""
        if (data := self.files.get(path)) is None:
            raise MissingFileError(path)
        return data[start:end]

    def write(self, path: str, data: bytes) -> None:
        """Store a file."""
        self.files[path] = data

    def delete(self, path: str) -> None:
        """Delete a file, if it exists."""
        self.files.pop(path, None)
