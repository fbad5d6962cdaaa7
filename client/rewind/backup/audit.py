"""The work of `rewind backup verify`: which chains and files to verify, with which key, and whether that has passed.

A *chain* is a full backup with its increments, and a *recovery point* is a time up to which it has all events. A chain
that cannot be verified never keeps the others from being verified.

Neither `verify` nor `list` needs a node, and both name what they cannot read. With `--latest` or `--until`, `verify`
falls back to another chain as a restore does, and exits with 0 if one is intact up to that time. It then names the
protections that the restore would refuse to undo. A wrong key or an unreachable repository exits with 1, but is not
recorded as damage.
"""

import re
from collections.abc import Sequence
from functools import partial
from typing import Protocol

from rewind.backup.runtime import BackupSteps, Progress, Runtime, wait
from rewind.backup.summary import summarize
from rewind.backup.verification import Verdict, Verifier, list_chains
from rewind_cluster.backups.catalog import Catalog
from rewind_cluster.backups.chains import Chain, describe_compacted, describe_skipped
from rewind_cluster.backups.clusters import Clusters
from rewind_cluster.backups.errors import BackupError, NewerFormatError, UnreadableFolderError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.later_changes import LaterReader
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.reader import read_header, renamed_files
from rewind_cluster.backups.repository import Repository
from rewind_cluster.protocol.client_messages import BackupProblem
from rewind_cluster.util.formatting import shown_time

CLUSTER_FOLDER = re.compile(r"[0-9a-f]{32}/")


class Output(Protocol):
    """The receiver of the results."""

    def verdict(self, verdict: Verdict) -> None:
        """Receive the result for one chain."""

    def error(self, text: str) -> None:
        """Receive the reason why something could not be verified."""

    def warn(self, text: str) -> None:
        """Receive a warning."""

    def progress(self, progress: Progress) -> None:
        """Receive the progress within a chain."""


class Audit:
    """The verification of the backup of one cluster, or of all if `cluster_id` is empty.

    Afterwards, `problems` has what the status of a cluster should show, by its ID. The key "" stands for every cluster.
    """

    def __init__(
        self, runtime: Runtime, repository: Repository, cluster_id: str, keys: Sequence[BackupKey], output: Output
    ) -> None:
        self.problems: dict[str, BackupProblem] = {}
        self._newest: dict[str, Chain] = {}  # each cluster's newest complete chain
        self._runtime = runtime
        self._repository = repository
        self._cluster_id = cluster_id
        self._keys = keys
        self._output = output

    def verify_all(self) -> BackupSteps[bool]:
        """Verify every chain, and return whether all are intact. Raises `BackupError` if none is complete."""
        chains, unreadable = yield from self._list()
        passed, has_recovery_point, was_pruned = not unreadable, False, False
        for chain in chains:
            keys = yield from wait(self._runtime.call(partial(self._keys_for, chain, chains)))
            verifier = Verifier(self._runtime, self._repository, keys, self._output.warn)
            try:
                verdict = yield from verifier.verify(chain, self._show_progress)
            except (NewerFormatError, WrongKeyError) as error:
                self._output.error(str(error))
                passed = False
                continue
            was_pruned |= verdict is None
            if verdict is not None and (chain.sizes or verdict.problems):
                self._conclude(verdict)
                passed &= not verdict.problems
                has_recovery_point |= verdict.until_us is not None
        if passed and not has_recovery_point:
            if was_pruned:
                return (yield from self.verify_all())
            raise self._no_backup()
        return passed

    def verify_restore(self, until_us: int | None) -> BackupSteps[bool]:
        """Verify what a restore would use, by default to the newest time. Return whether each cluster's would work."""
        chains, unreadable = yield from self._list()
        if not (newest := self._newest):
            raise self._no_backup()
        # A folder that cannot be listed matters only if it may hold a cluster's newest recovery point.
        passed = all(
            (chain := newest.get(folder.partition("/")[0])) and (until_us or folder < chain.folder)
            for folder in unreadable
        )
        for cluster_id in newest:
            result = yield from self._verify_time([each for each in chains if each.cluster_id == cluster_id], until_us)
            if result is None:
                return (yield from self.verify_restore(until_us))
            passed &= result
        return passed

    def _verify_time(self, chains: Sequence[Chain], until_us: int | None) -> BackupSteps[bool | None]:
        """Try one cluster's chains as a restore does, newest first. Return None if one was pruned meanwhile."""
        time_us = until_us or (yield from wait(self._runtime.call(partial(self._newest_us, chains))))
        verifier = Verifier(self._runtime, self._repository, self._keys, self._output.warn)
        compacted_us: list[int] = []
        for chain in reversed(chains):
            points = chain.points_covering(time_us)
            if not points and (chain.listed_until_us or 0) >= time_us:
                self._conclude(Verdict(chain, problems=list(chain.holes)))
            for point in points:
                try:
                    verdict = yield from verifier.verify_point(chain, point, self._show_progress)
                except (NewerFormatError, WrongKeyError) as error:
                    self._output.error(str(error))
                    continue
                if verdict is None:
                    return None
                if not verdict.problems:
                    header = yield from wait(self._runtime.call(partial(read_header, self._repository, point)))
                    if header.since_us <= time_us:
                        refusals = partial(self._refusals, chain.cluster_id, time_us)
                        verdict.refusals = yield from wait(self._runtime.call(refusals))
                        if skipped := describe_skipped(chains, time_us, self._runtime.wall_us()):
                            verdict.refusals.append(skipped)
                        self._output.verdict(verdict)
                        return True
                    compacted_us.append(header.since_us)
                self._conclude(verdict)
        if compacted_us:
            self._output.error(describe_compacted(chains, time_us, min(compacted_us)))
        else:
            self._output.error(f"no intact chain of cluster {chains[0].cluster_id} covers {shown_time(time_us)}")
        return False

    def _conclude(self, verdict: Verdict) -> None:
        """Pass a result on. Damage to an older chain is no problem for the status, because no run could end that."""
        self._output.verdict(verdict)
        if verdict.problems and self._newest.get(verdict.chain.cluster_id, verdict.chain) is verdict.chain:
            self.problems[verdict.chain.cluster_id] = BackupProblem.DAMAGE

    def _refusals(self, cluster_id: str, until_us: int) -> list[str]:
        """Return the messages with which a restore to a time would refuse to undo protections."""
        try:
            clusters, reader = Clusters(self._repository), LaterReader(self._keys)
        except BackupError as error:  # The credentials may cover only one cluster's folder.
            return [f"a restore cannot check for later erasures and revocations with these credentials: {error}"]
        own = reader.read(Catalog(clusters, cluster_id), until_us)
        descendants = reader.read_descendants(clusters, cluster_id, until_us)
        refusals = [each.descendant_refusal(ends_retention=False) for each in descendants]
        return list(filter(None, [*refusals, own.changes.refusal(ends_retention=False), own.gap_refusal]))

    def _newest_us(self, chains: Sequence[Chain]) -> int:
        """Return the newest recovery point that any file was written with, even if it was renamed since."""
        times_us = [chain.listed_until_us or 0 for chain in chains]
        for error in (error for chain in chains for error in renamed_files(self._repository, chain)):
            self._output.warn(str(error))
            if name := FileName.parse(error.written_path):
                times_us.append(name.time_us)
        return max(times_us)

    def _list(self) -> BackupSteps[tuple[list[Chain], list[str]]]:
        """Return the chains, and the folders of clusters and chains that cannot be listed."""
        errors: list[UnreadableFolderError] = []
        chains = yield from list_chains(self._runtime, self._repository, self._cluster_id, errors.append)
        for error in errors:
            self._output.warn(str(error))
        self._newest = {chain.cluster_id: chain for chain in chains if chain.listed_until_us}
        if not self._newest and not errors:
            self.problems[self._cluster_id] = BackupProblem.MISSING
        return chains, [error.folder for error in errors if CLUSTER_FOLDER.match(error.folder)]

    def _keys_for(self, chain: Chain, chains: Sequence[Chain]) -> Sequence[BackupKey]:
        """Return the keys, or none for a chain from before the cluster's backups were encrypted."""
        if self._keys and (header := summarize(self._repository, chain).header) and header.key_id is None:
            later = (each for each in chains if each.name > chain.name and each.until_us)
            for newer in (summarize(self._repository, each).header for each in later):
                if newer and newer.key_id and chain.cluster_id in (newer.path.partition("/")[0], *newer.ancestors):
                    self._output.warn(f"chain {chain.name} is not encrypted: a restore uses it only without the key")
                    return ()
        return self._keys

    def _show_progress(self, progress: Progress) -> BackupSteps[None]:
        self._output.progress(progress)
        yield from ()  # This makes it a generator, which the verifier expects.

    def _no_backup(self) -> BackupError:
        whose = f" of cluster {self._cluster_id}" if self._cluster_id else ""
        return BackupError(f"there is no complete backup{whose} in {self._repository.url}")
