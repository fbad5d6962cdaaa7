"""One run of real processes on a recording disk, and the checks of what power cuts would have left of it.

Each event has a unique *label* in its data, by which it is found in logs and files.
"""

import itertools
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

from long_runs import scaled
from real_nodes.cluster import WAIT_MAX_S, RealCluster

import rewind
from power_cuts.recording_disk import RecordingDisk
from power_cuts.states import LOSSES, ONLY_SYNCED, Cut, Loss, cuts
from rewind_cluster.entry import Entry
from rewind_cluster.raft.log import KnownTerms, RaftLog
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.stored_terms import StoredTerms
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM, LocalNode

LABEL = re.compile(rb"<<\d+>>")
SHARE = scaled(3) / 100  # of the cuts whose kind has been tried before
SMALL = (10, 300, 3000)


class Nodes(RealCluster):
    """Nodes whose data is in `data`, and whose logs are not. `program` may be changed between their starts."""

    def __init__(self, logs: Path, data: Path, count: int, port_base: int, program: Sequence[str]) -> None:
        self.program = list(program)
        self._data = data
        super().__init__(logs, nodes=count, partitions=1, port_base=port_base, program=self.program)

    def _flags(self, node: LocalNode) -> list[str]:
        return [*super()._flags(node), "--data-dir", str(self._data / node.name)]


class Trial:
    """The events that were appended, each with the moment of its acknowledgement. `scratch` should be in memory."""

    def __init__(self, disk: RecordingDisk, scratch: Path, seed: int) -> None:
        self.disk = disk
        self.scratch = scratch
        self.random = Random(seed)
        self.acknowledged: dict[bytes, int] = {}
        self._numbers = itertools.count()
        self._port_base = free_port_base(3)

    def nodes(self, data: Path, count: int = 1, program: Sequence[str] = PROGRAM) -> Nodes:
        """Return nodes that are not started yet. All of a trial have the same ports."""
        return Nodes(self.scratch / "logs", data, count, self._port_base, program)

    def append(self, nodes: Nodes, count: int, sizes: Sequence[int] = SMALL, *, is_text: bool = False) -> None:
        """Append events one after another, each of one of some sizes. Only text can be compressed."""
        with rewind.connect(nodes.url, timeout=WAIT_MAX_S) as store:
            for _ in range(count):
                label = b"<<%d>>" % next(self._numbers)
                filling = self.random.randbytes(self.random.choice(sizes))
                data = label + (filling.translate(b"acgt" * 64) if is_text else filling)
                store.append(f"order-{self.random.randrange(20)}", rewind.NewEvent("Noted", data))
                self.acknowledged[label] = self.disk.now

    def due(self, moment: int) -> set[bytes]:
        """Return the labels of the events that were acknowledged up to a moment."""
        return {label for label, at in self.acknowledged.items() if at <= moment}

    def cuts(self, since: int = 0) -> Iterator[Cut]:
        """Yield a sample of the cuts from a moment on, with one of each kind."""
        return cuts(self.disk, self.random, SHARE, since)

    def cuts_after_acknowledgements(self, count: int) -> Iterator[Cut]:
        """Yield the cuts just before the first sync that ends after an acknowledgement, for a sample of those."""
        moments = sorted(set(self.acknowledged.values()))
        waiting = sorted(self.random.sample(moments, min(count, len(moments))))
        for cut in cuts(self.disk, self.random, 1, waiting[0]):
            if waiting and waiting[0] <= cut.moment:
                waiting = [moment for moment in waiting if moment > cut.moment]
                yield cut

    @contextmanager
    def after(self, cut: Cut, loss: Loss | None = None, only: str | None = None) -> Iterator[Path]:
        """Return a block with the files that a cut leaves, by default with a random loss. A failure names the cut."""
        loss = loss or self.random.choice(LOSSES)
        try:
            yield cut.files.write(self.scratch / "state", loss, only)
        except Exception as error:
            error.add_note(f"after a cut at moment {cut.moment} of {self.disk.record}, {cut.where}, with {loss}")
            raise

    def check_logs(self, cut: Cut, nodes: int = 1, check: Callable[[Path], None] = lambda _: None) -> None:
        """Check that all acknowledged events are on a majority, whatever the cut's node loses. Others lose the most."""
        copies: Counter[bytes] = Counter()
        due = self.due(cut.moment)
        for name in sorted({f"n{number + 1}" for number in range(nodes)} - {cut.node}) if due else ():
            with self.after(cut, ONLY_SYNCED, name) as state:
                copies.update(labels_in(state / name))
        for loss in LOSSES:
            with self.after(cut, loss, cut.node) as state:
                check(state)
                found = labels_in(state / cut.node)
                lost = [label for label in due if 2 * (copies[label] + (label in found)) <= nodes]
                assert not lost, f"{len(lost)} acknowledged events are not on a majority"

    def check_serving(self, nodes: Nodes, moment: int) -> None:
        """Start nodes, and check that they serve the events up to a moment once each, and accept another."""
        with nodes, rewind.connect(nodes.serve().url, timeout=WAIT_MAX_S) as store:
            found = Counter(label for event in store.read_all() for label in LABEL.findall(event.data))
            store.append("afterwards", rewind.NewEvent("Noted", b""))
        assert self.due(moment) <= found.keys(), "acknowledged events are not served"
        assert max(found.values(), default=1) == 1, "an event is served twice"
        assert not re.findall(r".*(?:corrupt|damage|quarantin).*", "".join(n.log_file.read_text() for n in nodes.nodes))


def labels_in(directory: Path) -> set[bytes]:
    """Open a data directory as a node does, verify its logs and their stored terms, and return their events' labels."""
    labels: set[bytes] = set()
    with closing(DataDirectory.open(directory)) as opened:
        store = opened.store
        assert not store.stateless_partitions(), "a replica has lost its state"
        for partition in store.partitions():
            log = RaftLog(store.log_store(partition), known=KnownTerms(*StoredTerms(store.engine, partition).read()))
            for entry in map(Entry.decode, store.scan_entries(partition, 1, log.last_index)):
                assert entry.term == log.term_at(entry.first_index), "the stored terms are wrong"
                labels.update(LABEL.findall(entry.data))
    return labels
