"""A repository in a directory. It does not use the local store of `obstore`, because that never syncs."""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from secrets import token_hex

from rewind_cluster.backups.errors import DamagedFileError, MissingFileError, RepositoryError
from rewind_cluster.backups.repository import StoredFile

TEMPORARY_PREFIX = ".writing-"  # Listings leave out names that begin with a dot.
ABANDONED_AFTER_S = 3600  # No write of one file takes this long, so its writer was killed.
DEPTH = 3  # A path consists of cluster, chain and file.


class DirectoryRepository:
    """A repository in an existing directory. It never creates that, because it may be a mount that is missing."""

    def __init__(self, root: Path) -> None:
        self.url = str(root)
        self._root = root
        self._cleaned: set[Path] = set()  # These folders were searched for abandoned temporary files already.
        self._check_root()

    def list_files(self, folder: str = "", after: str = "") -> list[StoredFile]:
        """Return the files below a folder, sorted by path."""
        self._check_root()
        with self._errors(f"list {folder}"):
            return sorted(self._walk(folder.removesuffix("/") + "/" if folder else "", after))

    def read(self, path: str, start: int, end: int) -> bytes:
        """Return a range of a file."""
        with self._errors(f"read {path}"):
            try:
                with (self._root / path).open("rb") as file:
                    file.seek(start)
                    return file.read(end - start)
            except FileNotFoundError:
                self._check_root()
                raise MissingFileError(path) from None
            except IsADirectoryError:
                raise DamagedFileError(path, "is a directory") from None

    def write(self, path: str, data: bytes) -> None:
        """Write a temporary file, sync it, rename it, and sync the directories above it."""
        self._check_root()
        target = self._root / path
        folders = [self._root / folder for folder in Path(path).parents]
        temporary = target.with_name(TEMPORARY_PREFIX + token_hex(8))
        with self._errors(f"write {path}"):
            if not target.parent.exists():
                _delete_abandoned_folders(target.parent.parent)
            for folder in reversed(folders[:-1]):  # The last of `folders` is the root.
                folder.mkdir(exist_ok=True)
            if target.parent not in self._cleaned:
                _delete_abandoned(target.parent)
                self._cleaned.add(target.parent)
            try:
                with temporary.open("xb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(file.fileno())
                temporary.replace(target)
            finally:
                temporary.unlink(missing_ok=True)
            for folder in folders:  # A run that created one of them may have been killed before it synced that.
                _sync_directory(folder)

    def delete(self, path: str) -> None:
        """Delete a file, and its folder if that is empty then."""
        self._check_root()
        target = self._root / path
        with self._errors(f"delete {path}"), suppress(FileNotFoundError):
            target.unlink()
            _sync_directory(target.parent)  # Chains are deleted newest file first, and a crash must keep that order.
            if target.parent != self._root and _has_only_temporary_files(target.parent):
                _delete_abandoned(target.parent)
                with suppress(OSError):
                    target.parent.rmdir()

    def _walk(self, folder: str, after: str) -> Iterator[StoredFile]:
        """Yield the files whose paths sort after `after`. A folder that sorts wholly before it is not entered."""
        try:
            with os.scandir(self._root / folder) as found:
                children = [child for child in found if not child.name.startswith(".") and child.name != "lost+found"]
        except (FileNotFoundError, NotADirectoryError):
            return
        for child in children:
            path = folder + child.name
            if child.is_dir():
                if path.count("/") < DEPTH - 1 and f"{path}/" >= after[: len(path) + 1]:
                    yield from self._walk(f"{path}/", after)
            elif path > after and child.is_file():
                with suppress(FileNotFoundError):  # Another run may have just pruned it.
                    yield StoredFile(path, child.stat().st_size)

    def _check_root(self) -> None:
        with self._errors("open it"):
            if not self._root.is_dir():
                raise RepositoryError(f"{self.url} is not an existing directory: create or mount it")

    @contextmanager
    def _errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise RepositoryError(f"{self.url}: cannot {action.strip()}: {error.strerror or error}") from error


def _has_only_temporary_files(folder: Path) -> bool:
    with os.scandir(folder) as children:
        return all(child.name.startswith(TEMPORARY_PREFIX) for child in children)


def _delete_abandoned(folder: Path) -> None:
    for path in folder.glob(f"{TEMPORARY_PREFIX}*"):
        with suppress(OSError):
            if time.time() - path.stat().st_mtime > ABANDONED_AFTER_S:
                path.unlink()


def _delete_abandoned_folders(parent: Path) -> None:
    """Delete the folders of chains whose writer was killed during their first file, which no listing shows."""
    for folder in parent.glob("*"):
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime > ABANDONED_AFTER_S and _has_only_temporary_files(folder):
                _delete_abandoned(folder)
                folder.rmdir()


def _sync_directory(folder: Path) -> None:
    if os.name != "posix":  # Windows cannot open a directory.
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # Some network file systems have no such call.
            raise
    finally:
        os.close(descriptor)
