"""A backup repository in memory, with faults that a test can switch on."""

from rewind_cluster.backups.errors import (
    MissingFileError,
    RepositoryFullError,
    UnreadableFileError,
    UnreadableFolderError,
)
from rewind_cluster.backups.repository import HiddenFile, OnUnreadable, StoredFile, folder_prefix, report_unreadable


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
