"""The last steps and the checks of a run with deletions."""

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path

from histories.logs import StoredLog
from histories.replicas import final_log
from histories.uncompacted import UncompactedLogs
from node_storage.searching import searchable_bytes

from chaos.deletions.calls import ID_PREFIX, RETENTIONS, DeletionCalls, secrets_in
from chaos.deletions.checker import NOT_GONE, DeletionChecker, Problem
from chaos.deletions.entry_log import read_entries
from chaos.deletions.operator import Contents, Operator, StepError, contents_of
from chaos.faults.kinds import World
from chaos.stored_data import StoredData
from rewind import RewindError
from rewind_cluster.names import CONTROL
from rewind_node.exits import NodeExit

NEVER_GONE = "deletions never finish"
BAD_BACKUP = "bad backup"
STEP_ERRORS = (StepError, RewindError, NodeExit)


class DeletionEnding:
    """The evidence from the running cluster and from its backup. `counts` says how much was checked."""

    def __init__(self, world: World, operator: Operator, directory: Path) -> None:
        self._directory = directory
        self.counts: Counter[str] = Counter()
        self._world = world
        self._operator = operator
        self._gone_before_us = 0
        self._secrets: dict[Path, set[str]] = {}
        self._contents: dict[str, Contents] = {}

    @cached_property
    def entries(self) -> UncompactedLogs:
        """The original entries of all logs. Ask only when the nodes have stopped."""
        return read_entries(self._directory)

    def collect(self) -> Iterator[Problem]:
        """Take the last steps on the running cluster, whose clients have ended, and yield those that fail."""
        try:
            self._search_files()
        except STEP_ERRORS as error:
            yield NEVER_GONE, str(error)
        self.counts["recovery points"] = self._operator.recovery_points
        for text in self._operator.stop_backups():
            yield BAD_BACKUP, text
        try:
            self._contents["the cluster"] = contents_of(self._world.cluster.servers)
            self._operator.back_up()
            self._contents["the restored cluster"] = self._operator.restored_contents()
        except STEP_ERRORS as error:
            yield BAD_BACKUP if self._contents else "partition does not serve", f"{type(error).__name__}: {error}"

    def _search_files(self) -> None:
        """Wait for `gone_before` and search all files at once, unless a lost node or replica rightly holds it back."""
        cluster = self._world.cluster
        if any(not node.spare and (node.lost or cluster.unrepairable(node)) for node in self._world.damaged):
            return
        self._gone_before_us = self._operator.wait_until_gone()
        for node in cluster.members:
            for folder, _, names in os.walk(node.disk.path):  # Unlike `rglob`, it skips a folder that has vanished.
                for path in (Path(folder, name) for name in names):
                    self._secrets[path] = secrets_in(searchable_bytes(path))

    def check(
        self, stored: Mapping[str, StoredData], logs: Sequence[StoredLog], calls: DeletionCalls
    ) -> Iterator[Problem]:
        """Yield the problems that the stopped nodes' `logs` reveal."""
        finals = {
            partition: final_log([log for log in logs if log.partition == partition], self._world.cluster.replicas)
            for partition in {log.partition for log in logs} - {CONTROL}
        }
        digests = {partition: bytes.fromhex(log[-1].digest) for partition, log in finals.items()}
        checker = DeletionChecker({key: self.entries.history(digest) for key, digest in digests.items()}, calls)
        yield from checker.check_calls(self.contexts(calls))
        yield from checker.check_watermarks(*(self._operator.contexts[name] for name in RETENTIONS))
        for source, contents in self._contents.items():
            yield from checker.check_final_reads(contents.reads, source)
            if replace(contents, reads=[]) != replace(self._contents["the cluster"], reads=[]):
                yield BAD_BACKUP, f"the marks or groups of {source} differ: {contents.groups}"
        for log in logs:
            if log.partition != CONTROL:
                yield from checker.check_replica(log.partition, stored[log.node].events[log.partition], log.node)
        if self._gone_before_us:
            yield from self._check_files(*checker.secrets(self._gone_before_us))

    def contexts(self, calls: DeletionCalls) -> set[int]:
        """Return the contexts of the deletion workload."""
        return {*self._operator.contexts.values(), *(write.context for write in calls.writes.values())}

    def _check_files(self, gone: set[str], live: set[str]) -> Iterator[Problem]:
        gone, live = ({each for each in ids if each.startswith(ID_PREFIX.hex())} for ids in (gone, live))
        self.counts["deleted words sought"], self.counts["live words found"] = len(gone), len(live)
        for path, secrets in self._secrets.items():
            if left := secrets & gone:
                yield NOT_GONE, f"{path} has {len(left)} deleted events after `deletions --wait`, such as {min(left)}"
        if missed := live.difference(*self._secrets.values()):
            yield "broke down", f"the search of the files misses {len(missed)} events that are not deleted"


def without_events_of(contexts: set[int], log: StoredLog) -> StoredLog:
    """Return a log without the appends to some contexts, for the checker that expects nothing to be deleted."""
    entries = [replace(each, appends=()) if each.context in contexts else each for each in log.entries]
    return replace(log, entries=entries)
