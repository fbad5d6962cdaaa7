"""The changes that were backed up after a restore's time, by the restored cluster and by its descendants.

A restore undoes no protection unasked that any chain of the repository shows, and does not guess what it cannot read.
`rewind-node restore` and `rewind backup verify --until` both take their refusals from here.

The newest chain is not enough. It was copied from compacted logs, which lack the erasures in streams that were
truncated or have expired since. So each span of time is read from the oldest chain that has it.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from rewind_cluster.backups.catalog import DAMAGED_FILES_MAX, Catalog, check_reachable, last_without
from rewind_cluster.backups.chains import Chain
from rewind_cluster.backups.clusters import Clusters
from rewind_cluster.backups.errors import BackupError, DamagedFileError, RepositoryError, WrongKeyError
from rewind_cluster.backups.keys import BackupKey
from rewind_cluster.backups.layout import LogEnd
from rewind_cluster.backups.source import Source
from rewind_cluster.backups.undone import UndoneChanges
from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.clock import last_timestamp, microseconds
from rewind_cluster.entry import Entry
from rewind_cluster.errors import ClusterError, ProtocolError
from rewind_cluster.names import CONTROL


class Later(NamedTuple):
    """The later changes of one cluster. If some may be missing, `problem` says why."""

    cluster_id: str
    changes: UndoneChanges
    problem: ClusterError | None = None

    @property
    def gap_refusal(self) -> str:
        """The message that refuses a restore because of the `problem`, or ""."""
        if self.problem is None:
            return ""
        return (
            f"this restore may undo later erasures and revocations of cluster {self.cluster_id}, which cannot be "
            f"read: {self.problem}. Correct that, or add --undo-protections, and repeat them from your own records"
        )

    def descendant_refusal(self, *, ends_retention: bool) -> str:
        """Return the message that refuses to restore an ancestor of this cluster, or ""."""
        if not (named := self.changes.protections(ends_retention=ends_retention)):
            return self.gap_refusal
        return (
            f"the restore of this cluster would undo what its descendant {self.cluster_id} has done: {named}. Restore "
            "that one, or add --undo-protections. If it is only a copy, move its folder into another repository"
        )


@dataclass(frozen=True, slots=True)
class LaterReader:
    """The reader of later changes. `is_exact` also reads the later appends, to leave out erasures of only those."""

    keys: Sequence[BackupKey]
    executor: Executor | None = None
    is_exact: bool = True

    def read(self, catalog: Catalog, until_us: int, changes: UndoneChanges | None = None) -> Later:
        """Return what a cluster has changed after a time. `changes` may have the beginning of partition 0."""
        changes = changes or UndoneChanges(last_timestamp(until_us))
        problem = _Reading(self, catalog, until_us).add_to(changes) or catalog.unreadable_after(until_us)
        return Later(catalog.cluster_id, changes, problem)

    def read_descendants(self, clusters: Clusters, cluster_id: str, until_us: int) -> Iterator[Later]:
        """Yield what each descendant has changed since it shared a cluster's entries, or after a time before that.

        A descendant with an older backup counts too, because a cluster that was replaced may have run again. But if
        that backup also has another key, the descendant was a trial.
        """
        for other in clusters.descendants(cluster_id):
            catalog = Catalog(clusters, other)
            later = self.read(catalog, min(until_us, self._fork_time(catalog, cluster_id) or until_us))
            is_older = catalog.newest_us <= clusters.newest_us.get(cluster_id, 0)
            yield later._replace(problem=None) if is_older and isinstance(later.problem, WrongKeyError) else later

    def _fork_time(self, descendant: Catalog, cluster_id: str) -> int:
        """Return the time up to which a descendant has a cluster's entries, or 0 if that is unknown."""
        with suppress(BackupError, ProtocolError):  # `read` reports those.
            if found := last_without(descendant.chains, ()):
                record = Source(descendant.repository, self.keys, *found, None).last_file.table.bootstrap_record
                for ancestor in BootstrapRecord.unpack(record).ancestors:
                    if ancestor.cluster_id == cluster_id:
                        return microseconds(max(ancestor.until, *ancestor.limits))
        return 0


class _Span(NamedTuple):
    """The time after `after_us` and up to a source's recovery point, and the chain from which it is read."""

    chain: Chain
    source: Source
    after_us: int


class _Reading:
    """One reading of a cluster's chains. Each failure rules out a file, and the reading begins again without it."""

    def __init__(self, reader: LaterReader, catalog: Catalog, until_us: int) -> None:
        self._reader = reader
        self._catalog = catalog
        self._until_us = until_us
        later = (chain for chain in catalog.chains if catalog.end_us(chain) > until_us)
        self._chains = sorted(later, key=catalog.end_us)
        self._unusable: set[str] = set()
        self._errors: dict[Chain, ClusterError] = {}
        self._current: Chain | None = None  # An error is this chain's.

    def add_to(self, changes: UndoneChanges) -> ClusterError | None:
        """Read as much as is intact, and return the error that has left a span unread, or None."""
        while True:
            try:
                spans, problem = self._open_spans()
                for span in spans:
                    self._current = span.chain
                    _compare(changes, span.source)
                changes.set_stream_deletions(self._records(spans, Source.deletions))
                if changes.has_erasures and self._reader.is_exact:
                    changes.ignore_erasures_of(self._records(spans, Source.appends))
            except (BackupError, ProtocolError) as error:
                self._rule_out(error)
            else:
                return problem

    def _open_spans(self) -> tuple[list[_Span], ClusterError | None]:
        """Return consecutive spans, and the error of a chain whose unread part no newer chain has uncompacted."""
        spans: list[_Span] = []
        after_us, problem = self._until_us, None
        for chain in self._chains:
            self._current = chain
            if (found := last_without([chain], self._unusable)) and found[1].time_us > after_us:
                source = Source(self._catalog.repository, self._reader.keys, *found, self._reader.executor)
                spans.append(_Span(chain, source, after_us))
                if source.last_file.header.since_us <= after_us:
                    problem = None
                after_us = found[1].time_us
            if after_us < self._catalog.end_us(chain):
                problem = problem or self._errors.get(chain) or self._catalog.damage_in(chain)[0]
        return spans, problem

    def _records[T](
        self, spans: Sequence[_Span], read: Callable[[Source, int], Iterator[tuple[Entry, T]]]
    ) -> Iterator[tuple[Entry, T]]:
        """Yield each record once. A file can go beyond its recovery point, which only the last span may use."""
        for span in spans:
            self._current, end = span.chain, last_timestamp(span.source.last_file.name.time_us)
            records = read(span.source, last_timestamp(span.after_us))
            yield from (record for record in records if span is spans[-1] or record[0].timestamp <= end)

    def _rule_out(self, error: ClusterError) -> None:
        assert self._current is not None
        if isinstance(error, RepositoryError):
            check_reachable(self._catalog.repository)
        self._errors.setdefault(self._current, error)
        unusable = self._unusable
        if isinstance(error, DamagedFileError) and error.path not in unusable and len(unusable) < DAMAGED_FILES_MAX:
            unusable.add(error.path)
        else:  # The chain's first files are ruled out, and with them the whole chain.
            unusable |= {file.path for file in self._current.reachable if file.number == 1}


def _compare(changes: UndoneChanges, source: Source) -> None:
    """Pass the entries of partition 0 that `changes` lacks to it, up to a source's recovery point."""
    end, later = LogEnd(changes.index), last_timestamp(source.last_file.name.time_us)
    for entry in source.control_entries(source.plan({CONTROL: end}, later), end, later):
        changes.add(entry)
