"""A backup run: an increment of the newest chain, after a full backup if one is due, and then pruning.

A *chain* is a full backup with its increments. It is *complete* once the full backup has finished. A *cut* is a time up
to which all logs are final. Once the logs are stored up to a cut, that time is a *recovery point*. A chain's
`listed_until_us` is set only if it is complete. *Markers* are empty files in a chain's folder, which record that a
verification has found it intact or damaged.

An increment (1) lists the repository, (2) takes a cut, (3) checks that the logs continue the backup, (4) copies up to
the cut, (5) lists again and reports the recovery point only if its chain is still the newest complete one, and (6)
prunes. There are no locks. Concurrent runs make branches of a chain, each a valid backup, and step 5 keeps a run from
reporting a point in a chain that another run is pruning. Steps 1 to 3 together are the *survey*.

Methods that return `Steps` are generators, which yield the futures that they wait for (`rewind.backup.runtime`).
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple, Protocol

from rewind.backup import markers
from rewind.backup.copying import Copier
from rewind.backup.history import check_logs, check_time, open_newest_file
from rewind.backup.pruning import Pruner, choose_successor
from rewind.backup.runtime import Progress, Runtime, Steps, wait
from rewind.backup.source import LogCut, Source
from rewind.backup.summary import summarize
from rewind.backup.verification import Verifier, list_chains
from rewind_cluster.backups.chains import Chain, chains_in
from rewind_cluster.backups.errors import BackupError, NewerFormatError, RepositoryError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.names import new_chain
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.repository import Repository
from rewind_cluster.backups.writer import ChainWriter
from rewind_cluster.util.formatting import shown_time

FULL_EVERY_DEFAULT_US = 14 * 86_400 * 1_000_000
INTERIM_INTERVAL_US = 60 * 1_000_000  # Increments go on at this interval during a full backup or a verification.
LISTING_INTERVAL_US = 3600 * 1_000_000  # Listing all files takes long, so a repeating run does it only this often.
ATTEMPTS_MAX = 5  # An attempt is repeated only if another run completes a chain during it.


@dataclass(frozen=True, slots=True)
class Policy:
    """The options of a run. New chains use the first of `keys`. With `keep_us` None, nothing is deleted."""

    keys: Sequence[BackupKey] = ()
    full_every_us: int = FULL_EVERY_DEFAULT_US
    keep_us: int | None = None


@dataclass(slots=True)
class RecoveryPoint:
    """A reported recovery point, and what was copied and pruned for it."""

    cluster_id: str
    chain: str
    until_us: int
    events: int
    entry_bytes: int
    stored_bytes: int
    is_full: bool = False
    pruned: list[str] = field(default_factory=list)


class Listener(Protocol):
    """The receiver of a run's output."""

    def recovery_point(self, point: RecoveryPoint) -> None:
        """Receive a recovery point. It stays restorable at least until a later one has become restorable."""

    def warn(self, text: str) -> None:
        """Receive a warning."""

    def progress(self, progress: Progress) -> None:
        """Receive the progress of a copy or a verification."""


class _Survey(NamedTuple):
    """The result of steps 1 to 3.

    `current` is the last file of the newest complete chain, and `unfinished` that of an interrupted full backup. Each
    is None if there is no such chain that can be continued.
    """

    cluster_id: str
    chains: list[Chain]
    cut: LogCut
    current: BackupFile | None
    unfinished: BackupFile | None


class Backup:
    """The backup of one cluster to one repository. `run` may be called repeatedly, also after an error."""

    def __init__(
        self, runtime: Runtime, source: Source, repository: Repository, policy: Policy, listener: Listener
    ) -> None:
        self._runtime = runtime
        self._source = source
        self._repository = repository
        self._policy = policy
        self._listener = listener
        self._current: ChainWriter | None = None  # It continues the newest complete chain, and is None while in use.
        self._interim_us = 0  # The next increment during long work is due at this monotonic time.
        self._listing_us = 0  # Increments need no survey until this monotonic time.

    def run(self, *, full: bool = False) -> Steps[None]:
        """Reach and report a recovery point, or raise `BackupError` or `RewindError`. `full` starts a new chain.

        Only an increment reports a recovery point. So a full backup takes two passes of the loop: the first writes the
        new chain, and the second surveys again and adds an increment. `copied` is the full backup, once it is written.
        """
        if not full and self._runtime.monotonic_us() < self._listing_us and (yield from self._continue_current()):
            return
        self._listing_us = 0
        copied: Copier | None = None
        for attempt in range(ATTEMPTS_MAX):
            survey = yield from self._survey(full=full and copied is None)
            if not attempt:
                self._warn_about_clocks(survey.cut)
            if copied is None and (full or self._is_full_backup_due(survey)):
                copied = yield from self._full_backup(survey)
            elif self._current is None:
                raise BackupError(f"{self._repository.url} does not return the chain just written: check the storage")
            elif point := (yield from self._increment(survey.cut)):
                yield from self._finish(survey, _with_full_backup(point, copied))
                return
            del survey  # A long listing should be in memory only once.
        raise BackupError(f"other runs keep starting new chains in {self._repository.url}: run one backup at a time")

    # The survey.

    def _survey(self, *, full: bool) -> Steps[_Survey]:
        """List the chains, take a cut, check the history, and set the current chain."""
        self._current = None
        self._interim_us = self._runtime.monotonic_us() + INTERIM_INTERVAL_US
        cluster_id = yield from self._source.connect()
        listed = yield from list_chains(self._runtime, self._repository, cluster_id)
        chains = [chain for chain in listed if chain.sizes or markers.marker_paths(chain)]
        cut = yield from self._source.cut()
        complete = [chain for chain in chains if chain.listed_until_us]
        unfinished = yield from self._check_unfinished(chains, cut)
        current = yield from self._check_complete(complete, cut, may_lack_key=full or unfinished is not None)
        check_time(cut, max((max(chain.start_us, chain.listed_until_us or 0) for chain in chains), default=0))
        if current is not None:
            self._current = ChainWriter.after(current, self._runtime.random_bytes)
        return _Survey(cluster_id, chains, cut, current, unfinished)

    def _check_unfinished(self, chains: Sequence[Chain], cut: LogCut) -> Steps[BackupFile | None]:
        """Return the last file of an interrupted full backup, if that can be resumed."""
        if not chains or chains[-1].listed_until_us:
            return None
        try:
            file = yield from open_newest_file(self._runtime, self._repository, chains[-1], self._policy.keys)
        except WrongKeyError:
            return None
        if file is None:
            return None
        yield from check_logs(self._source, cut, file.table.ends)
        return file if _is_intact(chains[-1], file) and file.key == self._key else None

    def _check_complete(self, chains: Sequence[Chain], cut: LogCut, *, may_lack_key: bool) -> Steps[BackupFile | None]:
        """Check the history against the newest file that can be read. Return it if increments can continue it.

        `may_lack_key`: a new chain is written anyway, so a chain whose secret is missing is skipped, not an error.
        """
        for chain in reversed(chains):
            try:
                file = yield from open_newest_file(self._runtime, self._repository, chain, self._policy.keys)
            except WrongKeyError as error:
                if may_lack_key:
                    continue
                raise WrongKeyError(f"{error}; to start a new chain without that secret, add --full") from None
            if file is not None:
                yield from check_logs(self._source, cut, file.table.ends)
                meets_key_policy = file.key is not None or not self._policy.keys
                return file if chain is chains[-1] and _is_intact(chain, file) and meets_key_policy else None
        return None

    @property
    def _key(self) -> BackupKey | None:
        return self._policy.keys[0] if self._policy.keys else None

    def _now_us(self, cut: LogCut) -> int:
        """Return the earlier of two clocks, so that one which is ahead does not make chains look old."""
        return min(cut.time_us, self._runtime.wall_us())

    # Full backups.

    def _is_full_backup_due(self, survey: _Survey) -> bool:
        if survey.current is None or survey.unfinished is not None or survey.current.key != self._key:
            return True
        return self._now_us(survey.cut) >= self._next_full_us(survey)

    def _next_full_us(self, survey: _Survey) -> int:
        """Return when the current chain is old enough to be replaced.

        Its age counts from its first recovery point. Otherwise a slow full backup would be followed by the next one.
        """
        newest = next(chain for chain in reversed(survey.chains) if chain.first_point_us)
        return (newest.first_point_us or 0) + self._policy.full_every_us

    def _full_backup(self, survey: _Survey) -> Steps[Copier]:
        """Write or resume a new chain up to its first recovery point, which is not reported."""
        cut, random_bytes = survey.cut, self._runtime.random_bytes
        if survey.current is None and (replaced := [chain for chain in survey.chains if chain.listed_until_us]):
            self._listener.warn(f"chain {replaced[-1].name} is damaged or has another key, so a new chain is written")
        if survey.current is not None and self._key is not None and survey.current.key != self._key:
            self._listener.warn(
                f"the new chain needs the new secret {self._key.id}: update the copies of the backup key that you "
                "keep outside the cluster"
            )
        if survey.unfinished is not None:
            writer = ChainWriter.after(survey.unfinished, random_bytes)
        else:
            name = new_chain(cut.time_us, random_bytes)
            writer = ChainWriter(survey.cluster_id, name, len(cut.indexes) - 1, self._key, random_bytes)
            writer.gone_before_us = yield from self._source.gone_before_us()
        copier = Copier(self._runtime, self._source, self._repository, writer)
        yield from copier.copy(cut, self._during_long_work)
        # The previous chain gets the new one's first recovery point too, so that it ends where the new one begins.
        # Each copy may move on to a later cut, so the new chain catches up once more at the end.
        cut = yield from self._source.cut()
        yield from self._check_history(writer, cut)
        cut = yield from copier.copy(cut, self._show_progress)
        if self._current is not None:
            yield from self._check_history(self._current, cut)
            _, cut = yield from self._copy_increment(cut)
            cut = yield from copier.copy(cut, self._show_progress)
        yield from copier.write_recovery_point(cut)
        return copier

    def _during_long_work(self, progress: Progress) -> Steps[None]:
        """Give the current chain an increment each minute, so that long work does not delay recovery points."""
        self._listener.progress(progress)
        if self._current is not None and self._runtime.monotonic_us() >= self._interim_us:
            yield from self._continue_current()
            self._interim_us = self._runtime.monotonic_us() + INTERIM_INTERVAL_US

    def _show_progress(self, progress: Progress) -> Steps[None]:
        self._listener.progress(progress)
        yield from ()  # This makes it a generator, as `OnProgress` requires.

    # Increments.

    def _continue_current(self) -> Steps[bool]:
        """Add an increment to the current chain without a survey. Return whether its recovery point was reported."""
        if self._current is None:
            return False
        cut = yield from self._source.cut()
        yield from self._check_history(self._current, cut)
        point = yield from self._increment(cut)
        if point is not None:
            yield from self._report(point)
        return point is not None

    def _check_history(self, writer: ChainWriter, cut: LogCut) -> Steps[None]:
        yield from check_logs(self._source, cut, writer.ends)
        check_time(cut, writer.last.time_us if writer.last else 0)

    def _copy_increment(self, cut: LogCut) -> Steps[tuple[Copier, LogCut]]:
        """Continue the current chain to a cut or a later one. Return the copier and the cut that it has reached.

        The chain is no longer current, because an error leaves its writer unusable.
        """
        writer, self._current = self._current, None
        assert writer is not None
        copier = Copier(self._runtime, self._source, self._repository, writer)
        cut = yield from copier.copy(cut, self._show_progress)
        yield from copier.write_recovery_point(cut)
        return copier, cut

    def _increment(self, cut: LogCut) -> Steps[RecoveryPoint | None]:
        """Continue the current chain to a cut. Return the recovery point, or None if it must not be reported.

        It is None if the chain is no longer the newest complete one, lacks a file of this run, or is marked as damaged.
        The *base* file is the chain's last file before this increment.
        """
        copier, cut = yield from self._copy_increment(cut)
        writer, base = copier.writer, copier.base
        assert base is not None
        # Later files of this chain, its markers and all newer chains sort after the base file. The listing begins
        # after the given path, so dropping that path's last character includes the base file itself.
        listing = partial(self._repository.list_files, writer.cluster_id, base.path[:-1])
        chains = chains_in((yield from wait(self._runtime.call(listing))))
        newest = next((chain for chain in reversed(chains) if chain.listed_until_us), None)
        own = {base, *copier.written}
        if not newest or newest.name != writer.chain or own - newest.sizes.keys() or markers.is_marked_damaged(newest):
            return None
        if newest is not chains[-1] or newest.sizes.keys() - own:
            self._listing_us = 0  # Another run writes to this repository, so the next increment needs a survey.
        self._current = writer
        return RecoveryPoint(
            writer.cluster_id, writer.chain, cut.time_us, copier.events, copier.entry_bytes, copier.stored_bytes
        )

    def _report(self, point: RecoveryPoint) -> Steps[None]:
        if not (yield from self._source.report(point.until_us)):
            self._listener.warn("no node confirmed the recovery point, so the status may show an older backup")
        self._listener.recovery_point(point)

    # After the increment of a survey.

    def _finish(self, survey: _Survey, point: RecoveryPoint) -> Steps[None]:
        """Prune, warn, report the recovery point, and schedule the next survey.

        The *successor* is the chain that makes all older ones unnecessary. They are pruned only once it is verified.
        """
        now_us, keep_us = self._now_us(survey.cut), self._policy.keep_us
        # The next survey is due after the usual interval, or earlier if a full backup or a pruning becomes due.
        due_us = [now_us + LISTING_INTERVAL_US, self._next_full_us(survey)]
        if keep_us is not None:
            prunable_us = (chain.first_point_us + keep_us for chain in survey.chains[1:] if chain.first_point_us)
            due_us += [time_us for time_us in prunable_us if time_us > now_us]
        self._listing_us = self._runtime.monotonic_us() + min(due_us) - now_us
        successor = None if keep_us is None else choose_successor(survey.chains, now_us, keep_us)
        if successor is not None and (yield from self._is_verified(successor, point)):
            pruner = Pruner(self._runtime, self._source, self._repository, self._policy.keys, self._listener.warn)
            point.pruned = yield from pruner.prune(survey.chains, successor, survey.cut)
        yield from self._warn_about_keys([chain for chain in survey.chains if chain.name not in point.pruned])
        if self._current is not None and self._current.last is not None:
            point.until_us = self._current.last.time_us  # A long verification has added increments.
        yield from self._report(point)

    def _is_verified(self, chain: Chain, point: RecoveryPoint) -> Steps[bool]:
        """Return whether a chain has passed a verification within the last day, and verify it if need be."""
        verifier = Verifier(self._runtime, self._repository, self._policy.keys, self._listener.warn)
        try:
            if markers.is_recently_verified(chain, self._runtime.wall_us()) and (yield from verifier.can_open(chain)):
                return True
            verdict = yield from verifier.verify(chain, self._during_long_work)
        except (NewerFormatError, RepositoryError, WrongKeyError) as error:
            self._listener.warn(f"nothing is pruned, because chain {chain.name} cannot be verified: {error}")
            return False
        if verdict is None or not verdict.problems:
            return verdict is not None  # Without a verdict, another run has pruned the chain meanwhile.
        if chain.name == point.chain:
            self._current = None
            raise BackupError(f"{verdict.problems[0]}; nothing is pruned, and the next run starts a new chain")
        self._listener.warn(f"nothing is pruned, because {verdict.problems[0]}")
        return False

    def _warn_about_keys(self, chains: Sequence[Chain]) -> Steps[None]:
        key_ids = {key.id for key in self._policy.keys}
        for chain in chains:
            try:
                header = (yield from wait(self._runtime.call(partial(summarize, self._repository, chain)))).header
            except (NewerFormatError, RepositoryError):
                continue  # An old chain that cannot be read now, perhaps in cold storage, must not fail the run.
            if header is not None and header.key_id is not None and header.key_id not in key_ids:
                self._listener.warn(
                    f"chain {chain.name} needs the secret {header.key_id}, which is not in the backup key: "
                    "it cannot be restored without it"
                )

    def _warn_about_clocks(self, cut: LogCut) -> None:
        wall_us = self._runtime.wall_us()
        if abs(wall_us - cut.time_us) >= markers.CLOCK_SKEW_MAX_US:
            self._listener.warn(
                f"the cluster's time is {shown_time(cut.time_us)}, and this machine's {shown_time(wall_us)}: "
                "correct the wrong clock; the earlier one counts for --keep and --full-every"
            )


def _is_intact(chain: Chain, newest_readable: BackupFile) -> bool:
    """Return whether no damage is known in a chain, given the newest of its files that could be opened."""
    return newest_readable.name == chain.head and not markers.is_known_damaged(chain)


def _with_full_backup(point: RecoveryPoint, full_backup: Copier | None) -> RecoveryPoint:
    """Add the figures of the full backup that preceded an increment in the same chain."""
    if full_backup is not None and full_backup.writer.chain == point.chain:
        point.is_full = True
        point.events += full_backup.events
        point.entry_bytes += full_backup.entry_bytes
        point.stored_bytes += full_backup.stored_bytes
    return point
