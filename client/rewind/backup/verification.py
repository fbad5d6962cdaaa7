"""Verification: reading every byte of a chain, and leaving the result in its folder as a *marker* file.

A *chain* is a full backup with its increments. Each file continues its *parent*, and a missing parent is a *hole*.
Methods that return `BackupSteps` are generators, which yield the futures that they wait for (`rewind.backup.runtime`).
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from rewind.backup import markers
from rewind.backup.damage import find_damage
from rewind.backup.runtime import BackupSteps, OnProgress, Progress, Runtime, wait
from rewind_cluster.backups.chains import Chain, chains_in
from rewind_cluster.backups.errors import DamagedFileError, MissingFileError, RepositoryError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import LogEnd
from rewind_cluster.backups.names import NO_PARENT, FileName
from rewind_cluster.backups.reader import BackupFile, read_header, renamed_files
from rewind_cluster.backups.repository import OnUnreadable, Repository


@dataclass(slots=True)
class Verdict:
    """The result for one chain. `until_us` and `events` are those of its last recovery point before any damage.

    `refusals` says why a restore to a chosen time is refused, although the chain is intact up to it.
    """

    chain: Chain
    until_us: int | None = None
    events: int = 0
    problems: list[DamagedFileError] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)


def list_chains(
    runtime: Runtime, repository: Repository, folder: str, on_unreadable: OnUnreadable = lambda _: None
) -> BackupSteps[list[Chain]]:
    """Return the chains below a folder, oldest first, without those that cannot be listed.

    A listing is not atomic: it can miss a concurrent run's new file, and show the one after it. So it is repeated if it
    has a hole.
    """
    chains = chains_in((yield from wait(runtime.call(partial(repository.list_files, folder, "", on_unreadable)))))
    if any(chain.holes for chain in chains):
        del chains  # A long listing should be in memory only once.
        chains = chains_in((yield from wait(runtime.call(partial(repository.list_files, folder, "", lambda _: None)))))
    return chains


class Verifier:
    """The verifier of a repository's chains."""

    def __init__(
        self, runtime: Runtime, repository: Repository, keys: Sequence[BackupKey], warn: Callable[[str], None]
    ) -> None:
        self._runtime = runtime
        self._repository = repository
        self._keys = keys
        self._warn = warn

    def verify(self, chain: Chain, on_progress: OnProgress) -> BackupSteps[Verdict | None]:
        """Verify a chain and leave a marker. Return None if it was pruned meanwhile.

        Raises `WrongKeyError`, `NewerFormatError` and `RepositoryError`, which are not damage and leave no marker.
        """
        verdict = Verdict(chain)
        yield from self._read_files(verdict, sorted(chain.sizes), on_progress)
        if (yield from self._is_being_pruned(verdict)):
            return None
        # A renamed last file leaves no hole, because no child names it. So headers are compared with file names.
        renamed = yield from wait(self._runtime.call(partial(renamed_files, self._repository, chain)))
        named = {problem.path for problem in verdict.problems}
        verdict.problems += [problem for problem in (*renamed, *chain.holes) if problem.path not in named]
        yield from self._leave_marker(verdict)
        return verdict

    def verify_point(self, chain: Chain, point: FileName, on_progress: OnProgress) -> BackupSteps[Verdict | None]:
        """Verify only the files that a recovery point needs, as `verify` does. Only damage leaves a marker."""
        verdict = Verdict(chain)
        yield from self._read_files(verdict, chain.path_to(point), on_progress)
        if (yield from self._is_being_pruned(verdict)):
            return None
        if verdict.problems:
            yield from self._leave_marker(verdict)
        return verdict

    def can_open(self, chain: Chain) -> BackupSteps[bool]:
        """Return whether a complete chain's files have their sizes, and those of its full backup their headers.

        A marker alone proves little: the files may have been replaced since, their secret may be lost, and anybody who
        may write to the repository can make one. Raises as `verify` does.
        """

        def open_files() -> None:
            if error := find_damage(self._repository, chain):
                raise error
            point = next(name for name in chain.reachable if name.time_us)
            BackupFile(self._repository, point, self._keys, chain.sizes[point])
            for name in chain.path_to(point)[:-1]:
                read_header(self._repository, name, chain.sizes[name])

        try:
            yield from wait(self._runtime.call(open_files))
        except DamagedFileError:
            return False
        return True

    def _read_files(self, verdict: Verdict, names: Sequence[FileName], on_progress: OnProgress) -> BackupSteps[None]:
        """Read these files, also those after a damaged one, so that one verification names them all."""
        chain = verdict.chain
        children = Counter(name.parent for name in names)
        # A file's entries must continue its parent's, so the parent's last entry of each log (its `ends`) is needed.
        # `intact` has them by file ID, for files with no damage up to them, until all their children have been read.
        # A file can have several children, because concurrent runs make branches.
        intact: dict[str, Sequence[LogEnd]] = {}
        done, total = 0, sum(chain.sizes[name] for name in names)
        for name in names:
            size = chain.sizes[name]
            parent_ends = intact.get(name.parent)
            children[name.parent] -= 1
            if not children[name.parent]:
                intact.pop(name.parent, None)
            try:
                file = yield from wait(self._runtime.call(partial(self._read_file, name, size, parent_ends)))
            except DamagedFileError as error:
                verdict.problems.append(error.with_traceback(None))  # The traceback would keep its data in memory.
            else:
                if name.parent == NO_PARENT or parent_ends is not None:
                    if children[name.id]:
                        intact[name.id] = file.table.ends
                    if file.header.until_us is not None:
                        verdict.until_us, verdict.events = file.header.until_us, file.header.events
            done += size
            yield from on_progress(Progress("verifying", done, total, done))

    def _read_file(self, name: FileName, size: int, parent_ends: Sequence[LogEnd] | None) -> BackupFile:
        file = BackupFile(self._repository, name, self._keys, size)
        if name.parent == NO_PARENT or parent_ends is not None:
            file.verify(parent_ends)
        else:
            # An earlier file is damaged or missing, so only this file's own blocks can be checked.
            for _ in file.read_blocks(file.table.blocks):
                pass
        return file

    def _is_being_pruned(self, verdict: Verdict) -> BackupSteps[bool]:
        """Return whether files have vanished as pruning deletes them: from the end of a chain that has a successor."""
        chain = verdict.chain
        if not (vanished := [problem.path for problem in verdict.problems if isinstance(problem, MissingFileError)]):
            return False
        chains = yield from list_chains(self._runtime, self._repository, chain.cluster_id)
        left = {name.path for each in chains if each.name == chain.name for name in each.sizes if name in chain.sizes}
        has_successor = any(each.name > chain.name and each.until_us for each in chains)
        # Paths sort by age, so this asks whether every file that is left is older than all that have vanished.
        return has_successor and max(left, default="") < min(vanished)

    def _leave_marker(self, verdict: Verdict) -> BackupSteps[None]:
        """Replace the chain's markers. An intact but incomplete chain gets none, because it justifies no pruning."""
        chain = verdict.chain
        result = markers.DAMAGED if verdict.problems else markers.VERIFIED
        path = markers.marker_path(chain, result, self._runtime.wall_us())
        try:
            if verdict.problems or verdict.until_us:
                yield from wait(self._runtime.call(partial(self._repository.write, path, b"")))
            for old in markers.marker_paths(chain, markers.VERIFIED, markers.DAMAGED):
                if old != path:
                    yield from wait(self._runtime.call(partial(self._repository.delete, old)))
        except RepositoryError as error:
            if verdict.problems and not markers.is_marked_damaged(chain):
                self._warn(f"the damage may not be recorded, so start a new chain with `backup run --full`: {error}")
