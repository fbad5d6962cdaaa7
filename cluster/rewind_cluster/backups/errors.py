"""Errors of backups. Each message is one line for an operator, and names the file or repository.

ClusterError
└── BackupError
    ├── MissingExtraError     the libraries for backups are not installed
    ├── RepositoryError       the repository is unreachable or refuses a request
    ├── WrongKeyError         the file is intact, but the given key does not fit it
    ├── NewerFormatError      the file is intact, but a newer program wrote it
    └── DamagedFileError      the file is corrupt or truncated
        ├── RenamedFileError  the file was written under another name
        └── MissingFileError  the file does not exist
"""

from rewind_cluster.errors import ClusterError


class BackupError(ClusterError):
    """Base of all errors of backups."""


class MissingExtraError(BackupError):
    """The extra `backup` is not installed."""


class RepositoryError(BackupError):
    """A request to the repository failed. It is *not* damage: a later attempt may succeed."""


class WrongKeyError(BackupError):
    """A file needs another key, or none. It is *not* damage."""


class NewerFormatError(BackupError):
    """A file has a format that this program does not know. It is *not* damage."""


class DamagedFileError(BackupError):
    """A file cannot be used, whoever reads it. `path` is relative to the repository, and `text` says what is wrong."""

    def __init__(self, path: str, text: str) -> None:
        super().__init__(f"{path} {text}")
        self.path = path
        self.text = text


class RenamedFileError(DamagedFileError):
    """A file is not at `written_path`, where it belongs."""

    def __init__(self, path: str, written_path: str) -> None:
        super().__init__(path, f"was renamed: it was written as {written_path}")
        self.written_path = written_path


class MissingFileError(DamagedFileError):
    """A file does not exist."""

    def __init__(self, path: str) -> None:
        super().__init__(path, "is missing")
