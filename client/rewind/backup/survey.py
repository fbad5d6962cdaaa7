"""The survey with which a run begins: it lists the chains, takes a cut, and finds the chains that can be continued.

A *chain* is a full backup with its increments. It is *complete* once the full backup has finished, and only then has a
`listed_until_us`. A *cut* is a time up to which all logs are final. Methods that return `BackupSteps` are
generators, which yield the futures that they wait for (`rewind.backup.runtime`).

Each run lists the whole newest chain. That takes about 750 bytes of memory per file, and on S3 a request per 1,000.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from rewind.backup import markers
from rewind.backup.damage import find_damage
from rewind.backup.history import HistoryChecker, check_time
from rewind.backup.runtime import BackupSteps, Runtime, wait
from rewind.backup.source import LogCut, Source
from rewind.backup.verification import list_chains
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.errors import (
    MissingFileError,
    RepositoryError,
    UnreadableFileError,
    UnreadableFolderError,
    WrongKeyError,
)
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.names import RandomBytes
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.repository import Repository
from rewind_cluster.backups.writer import ChainWriter


class OpenChain(NamedTuple):
    """A chain without known damage, and its last file."""

    chain: Chain
    file: BackupFile

    def writer(self, random_bytes: RandomBytes) -> ChainWriter:
        """Return a writer that continues the chain."""
        return ChainWriter.after(self.file, random_bytes, self.chain.sizes_checksum(self.file.name))


@dataclass(slots=True)
class Survey:
    """The state of one cluster's backup.

    `current` is the newest complete chain, and `unfinished` an interrupted full backup. Each is None if there is no
    such chain that can be continued. `damage` describes that of the newest complete chain.
    """

    cluster_id: str
    chains: list[Chain]
    unreadable: list[UnreadableFolderError]
    cut: LogCut
    current: OpenChain | None = None
    unfinished: OpenChain | None = None
    damage: str = ""


class Surveyor:
    """The maker of surveys. New chains use the first of `keys`."""

    def __init__(self, runtime: Runtime, source: Source, repository: Repository, keys: Sequence[BackupKey]) -> None:
        self._runtime = runtime
        self._source = source
        self._repository = repository
        self._keys = keys
        self._history = HistoryChecker(runtime, source, repository, keys)

    def survey(self, *, full: bool) -> BackupSteps[Survey]:
        """Return a survey, or raise `RolledBackError`. With `full`, the newest chain's secret may be missing."""
        cluster_id = yield from self._source.connect()
        unreadable: list[UnreadableFolderError] = []
        listed = yield from list_chains(self._runtime, self._repository, cluster_id, unreadable.append)
        chains = [chain for chain in listed if chain.sizes or markers.marker_paths(chain)]
        survey = Survey(cluster_id, chains, unreadable, (yield from self._source.cut()))
        if chains and not chains[-1].listed_until_us:
            with suppress(UnreadableFileError, WrongKeyError):
                survey.unfinished = yield from self._check_unfinished(chains[-1], survey.cut)
        complete = [chain for chain in chains if chain.listed_until_us]
        file = yield from self._check_complete(complete, survey.cut, may_lack_key=full or bool(survey.unfinished))
        check_time(survey.cut, max((max(chain.start_us, chain.listed_until_us or 0) for chain in chains), default=0))
        if newer := [error for error in unreadable if not complete or error.folder > complete[-1].folder]:
            survey.damage = str(newer[-1])
        elif complete:
            survey.damage = yield from self._damage(complete[-1], file)
        if file and not survey.damage and file.name == complete[-1].head and (file.key or not self._keys):
            survey.current = OpenChain(complete[-1], file)
        return survey

    def _check_unfinished(self, chain: Chain, cut: LogCut) -> BackupSteps[OpenChain | None]:
        """Return an interrupted full backup, if it can be resumed."""
        file = yield from self._history.check(chain, cut)
        if file is None or file.key != next(iter(self._keys), None) or (yield from self._damage(chain, file)):
            return None
        return OpenChain(chain, file)

    def _check_complete(
        self, chains: Sequence[Chain], cut: LogCut, *, may_lack_key: bool
    ) -> BackupSteps[BackupFile | None]:
        """Check the history against the newest file that can be read, and return that file.

        `may_lack_key`: a new chain is written anyway, so a chain whose secret is missing is skipped, not an error.
        """
        for chain in reversed(chains):
            try:
                file = yield from self._history.check(chain, cut)
            except UnreadableFileError:
                continue
            except WrongKeyError as error:
                if may_lack_key:
                    continue
                raise WrongKeyError(f"{error}; to start a new chain without that secret, add --full") from None
            if file is not None:
                return file
        return None

    def _damage(self, chain: Chain, newest_readable: BackupFile | None) -> BackupSteps[str]:
        """Describe a chain's damage, or return "". Damage that a listing does not show gets a marker."""
        if markers.is_marked_damaged(chain):
            return f"{chain.folder} is marked as damaged, and `rewind backup verify` names the files"
        if error := (yield from wait(self._runtime.call(partial(find_damage, self._repository, chain)))):
            if not isinstance(error, MissingFileError):
                yield from wait(self._runtime.call(partial(self._mark_damaged, chain, self._runtime.wall_us())))
            return str(error)
        if chain.head and newest_readable and newest_readable.name in chain.sizes.keys() - {chain.head}:
            return f"{chain.head.path} is corrupt"
        return ""

    def _mark_damaged(self, chain: Chain, wall_us: int) -> None:
        path = markers.marker_path(chain, markers.DAMAGED, wall_us)
        try:
            with suppress(RepositoryError, MissingFileError):
                self._repository.write(path, b"")
                self._repository.read(path, 0, 1)
        except UnreadableFileError as error:
            # Otherwise credentials that may only write would fill the repository with a full backup at each run.
            with suppress(RepositoryError):
                self._repository.delete(path)
            text = f"{self._repository.url}: even a new file {error.text}"
            raise RepositoryError(f"{text}: check the permissions and the storage class") from None
