"""Purging: replacing all chains with a new one, and checking that no deleted data is left in the repository.

A *chain* is a full backup with its increments. It gets deletions as records, which hide data from a restore but remove
no bytes. A chain is *clean* if it began after the deleted data was gone from the nodes, which its headers record. The
check does not trust the run before it. It lists the whole repository, and counts every other stored byte as *remains*.
Nothing outside the cluster's own folder is ever deleted.

`rewind backup purge` needs the same credentials and key as `run`. `run --full --keep 0s`, without `--every`, does the
same but does not wait for the nodes, and only warns about files that show no relation to this cluster.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from rewind.backup.markers import is_marker
from rewind.backup.run import Backup, RecoveryPoint
from rewind.backup.runtime import BackupSteps, Runtime, wait
from rewind.backup.source import Source
from rewind.backup.summary import summarize
from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.errors import DamagedFileError, NewerFormatError, RepositoryError, UnreadableFolderError
from rewind_cluster.backups.layout import HEADER_BYTES_MAX, MAGIC, unpack_header
from rewind_cluster.backups.names import FileName, split_path
from rewind_cluster.backups.repository import Repository, StoredFile


class Remains(NamedTuple):
    """A file or folder that may hold deleted data. `is_unrelated`: nothing shows that it comes from this cluster."""

    path: str
    text: str
    is_unrelated: bool = False


class Purge:
    """The purge of a repository. `ignored` has the files and folders that the operator knows to be unrelated.

    After `run`, nothing that was deleted before `gone_before_us` is in the repository, except perhaps in `remains`.
    """

    def __init__(self, runtime: Runtime, source: Source, repository: Repository, ignored: Sequence[str] = ()) -> None:
        self.gone_before_us = 0
        self.remains: list[Remains] = []
        self._runtime = runtime
        self._source = source
        self._repository = repository
        self._ignored = tuple(f"{path.strip('/')}/" for path in ignored)

    def run(self, backup: Backup, *, tolerates_unrelated: bool = False) -> BackupSteps[bool]:
        """Replace the chains through a backup whose `keep_us` is 0. Return whether the deleted data is gone."""
        is_gone = False

        def check(point: RecoveryPoint) -> BackupSteps[None]:
            nonlocal is_gone
            self.remains = yield from wait(self._runtime.call(partial(self._find_remains, point)))
            is_gone = all(tolerates_unrelated and each.is_unrelated for each in self.remains)
            if not is_gone:
                point.pruned = []

        yield from self._source.connect()
        self.gone_before_us = yield from self._source.gone_before_us()
        yield from backup.run(full=True, before_report=check)
        return is_gone

    def _find_remains(self, point: RecoveryPoint) -> list[Remains]:
        own = f"{point.cluster_id}/"
        unreadable: list[UnreadableFolderError] = []
        listing = self._repository.list_files(on_unreadable=unreadable.append)
        clean, family = set(), {point.cluster_id}
        for chain in chains_in(file for file in listing if file.path.startswith(own)):
            if header := summarize(self._repository, chain).header:
                family.update(header.ancestors)
                if header.gone_before_us >= self.gone_before_us:
                    clean.add(chain.folder)
        found = [*map(_unlisted, unreadable), *self._listed_remains(listing, own, clean, family)]
        try:
            found += self._hidden_remains("", own, clean, family)
        except UnreadableFolderError as error:
            found.append(_unlisted(error))  # It may be ignored, so the other folders are searched one by one.
            for folder in sorted({_top(file.path) for file in listing}):
                try:
                    found += self._hidden_remains(folder, own, clean, family)
                except UnreadableFolderError as inner:
                    found.append(_unlisted(inner))
        except RepositoryError as error:
            found.append(Remains(own, f"may have old versions ({error})"))
        return sorted(
            {each for each in found if each.path.startswith(own) or not f"{each.path}/".startswith(self._ignored)}
        )

    def _listed_remains(
        self, listing: Sequence[StoredFile], own: str, clean: set[str], family: set[str]
    ) -> Iterator[Remains]:
        """Yield the files outside clean chains. `family` has the IDs of the cluster and its ancestors."""
        seen = set(clean)
        for path in (file.path for file in listing if file.size):
            is_in_chain = FileName.parse(path) is not None
            place = _chain_folder(path) if is_in_chain else path
            if place in seen:
                continue
            seen.add(place)
            if path.startswith(own):
                yield Remains(place, "is an older chain" if is_in_chain else "is a file that no run has written")
            elif not path.startswith(self._ignored):
                yield self._foreign_remains(path, family)

    def _foreign_remains(self, path: str, family: set[str]) -> Remains:
        try:
            start = self._repository.read(path, 0, HEADER_BYTES_MAX)
            if not start.startswith(MAGIC) and not FileName.parse(path):
                return Remains(_top(path), "is no backup", is_unrelated=not any(each in path for each in family))
            header, _ = unpack_header(path, start)
        except DamagedFileError, NewerFormatError:
            return Remains(_top(path), "cannot be read")
        if family.isdisjoint((header.path.partition("/")[0], *header.ancestors)):
            return Remains(_top(path), "is the backup of another cluster", is_unrelated=True)
        return Remains(_top(path), "is a backup that shares history with this cluster")

    def _hidden_remains(self, folder: str, own: str, clean: set[str], family: set[str]) -> Iterator[Remains]:
        """Yield what listings do not show, but delete the temporary files of this cluster's killed runs."""
        for path, text, is_temporary in self._repository.hidden_files(folder):
            place, is_from_run = _chain_folder(path), is_temporary or FileName.parse(path) is not None
            if is_marker(path) or (place in clean and is_from_run):
                continue
            if is_temporary and path.startswith(own):
                with suppress(RepositoryError):
                    self._repository.delete(path)
                    continue
            is_unrelated = is_temporary and _top(path).removesuffix("/") not in family
            yield Remains(place or path, f"{'has' if place else 'is'} {text}", is_unrelated)


def _unlisted(error: UnreadableFolderError) -> Remains:
    return Remains(error.folder, "cannot be listed")


def _chain_folder(path: str) -> str:
    """Return the chain's folder that a file is in, or ""."""
    return f"{parts[0]}/{parts[1]}/" if (parts := split_path(path)) else ""


def _top(path: str) -> str:
    """Return the first part of a path, with a slash if it is a folder."""
    return "".join(path.partition("/")[:2])
