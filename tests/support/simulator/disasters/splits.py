"""The past of a split cluster, converted to its partitions, so that the usual checks apply to it.

The product's splitter converts the old cluster's uncompacted logs, whereas the nodes get theirs from a backup that may
be compacted. `SplitPast.check` compares the result with the parents' events, without that splitter.
"""

from collections.abc import Iterator
from dataclasses import replace

from histories.history import History
from histories.uncompacted import events_of, records_of

from rewind_cluster.lineage import children, parent_of
from rewind_cluster.names import CONTROL, SLOTS, slot
from rewind_cluster.records import RecordKind
from rewind_node.tools.restore.splitting import Splitter
from simulator.disasters.logs import Logs
from simulator.findings import WRONG_RESTORE, Finding


class SplitPast:
    """The committed logs of a cluster, `parents`, and the `logs` of their children."""

    def __init__(self, parents: Logs, split: int) -> None:
        self.parents = parents
        self.logs: Logs = {}
        self._split = split
        self._partitions = (len(parents) - 1) * split
        contexts = (record.payload for entry in parents[CONTROL] for record in records_of(entry, RecordKind.CONTEXT))
        self._ordered = {number for number, _, partition, *_ in contexts if partition}
        splitter = Splitter(self._partitions, split, ())
        for partition, log in sorted(parents.items()):
            self.logs |= splitter.split(partition, log)

    def _child(self, parent: int, context: int, name: str) -> int:
        """Return the partition that has a stream or a mark after the split."""
        if context in self._ordered:
            return children(parent, self._split)[context % self._split]
        return slot(name) * self._partitions // SLOTS + 1

    def check(self) -> Iterator[Finding]:
        """Check that each entry of a child has exactly its parent's events of the child's streams."""
        for child, log in self.logs.items():
            parent = parent_of(child, self._split)
            for entry, original in zip(log, self.parents[parent], strict=True):
                events = events_of(original).items()
                own = {key: event for key, event in events if self._child(parent, entry.context, event.stream) == child}
                if events_of(entry) != own:
                    yield Finding(WRONG_RESTORE, f"entry {entry.index} of the child {child} does not have its events")
                    break

    def writes(self, history: History) -> History:
        """Return the old cluster's writes as the children have them: each stream's part is an append of its own."""
        appends = [
            replace(each, partition=self._child(each.partition, each.context, part.stream), parts=(part,))
            for each in history.appends
            for part in each.parts
        ]
        events = {(each.partition, event.id) for each in appends for event in each.parts[0].events}
        marks = []
        for each in history.marks:
            child = self._child(each.partition, each.context, each.name)
            marks.append(replace(each, partition=child, event=each.event if (child, each.event) in events else ""))
        return History(appends=appends, marks=marks)
