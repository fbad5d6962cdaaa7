"""Random histories of backups, pruning, erasures and restores, in a repository that fails in many ways.

It loses, empties, resizes, hides and refuses files, fills up, keeps old versions, and has runs killed. The invariants:

1. A recovery point can be restored when it is reported.
2. An intact chain can be listed, verified and restored, whatever else is in the repository.
3. After a successful purge, no stored byte is of an erased event. Another cluster's folder is never changed.
"""

from collections import Counter
from contextlib import suppress
from unittest.mock import Mock

import pytest
from long_runs import scaled
from planted.plant import Change, Plant, planted
from simulator.disasters.memory_repository import MemoryRepository

from rewind.backup.audit import Audit
from rewind.backup.purging import Purge
from rewind.backup.run import Backup
from rewind.backup.summary import summarize
from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.errors import BackupError
from rewind_cluster.backups.names import FileName
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.repository import StoredFile
from rewind_cluster.columns import Events, pack_events
from rewind_cluster.records import RecordBatch, RecordKind, pack_record, pack_run, pack_session
from rewind_node.exits import UsageError
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.applied.snapshots import pack_snapshot
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.restore.options import RestoreOptions
from rewind_node.tools.restore.restorer import Restorer

pytestmark = pytest.mark.slow

SEEDS = scaled(10)
ACTIONS = 40
ACTION_US = 1_000_000
FOREIGN = "f" * 32


class Workload:
    """Real records in the model's logs, so that the real restore can apply them."""

    def __init__(self, model):
        self.logs, self.random = model.logs, model.random
        self.erased = []
        self._data = {partition: [] for partition in self.logs.routing.partitions}
        for partition, log in enumerate(self.logs.entries):
            log.clear()
            self.logs.add(partition, pack_session("") if partition else pack_record(RecordKind.LEVEL, (5,)))
        for partition in self._data:
            self.append(partition)

    def append(self, partition):
        self._data[partition].append(data := self.random.randbytes(16))
        position = len(self._data[partition])
        batch = RecordBatch(1, position, 1, 0, [f"stream-{position}"], [1], None, None)
        body = pack_run(batch, pack_events(Events(self.random.randbytes(16), ["T"], [data], [None])))
        self.logs.add(partition, body, context=1, first_position=position, event_count=1)

    def erase(self, partition):
        """Compact away all events that a partition has."""
        self.erased += self._data[partition]
        self.append(partition)
        log, store = self.logs.entries[partition], NodeStore(MemoryEngine())
        store.create_partition(partition)
        store.append_entries(partition, log)
        index = EventIndex(partition, store, 0)
        for entry in log:
            index.apply(entry)
        self.logs.add(partition, *pack_snapshot(index.snapshot(), len(log) + 1))
        self.logs.gaps[partition] = log[-3].as_gap(2, log[0].digest, len(log))


class History:
    """One random history. Files are damaged between runs, and a repeating run lives through all of it."""

    def __init__(self, model):
        self.model, self.random, self.storage = model, model.random, model.repository
        self.workload = Workload(model)
        self.cluster_id = model.logs.cluster_id
        self.policy = {"keep_us": self.random.choice([None, 0, 5 * ACTION_US]), "full_every_us": 15 * ACTION_US}
        self.repeating = model.process(**self.policy)
        self.copies = {}
        self.counts = Counter()

    def run(self):
        weights = {self.back_up: 8, self.kill: 2, self.purge: 2, self.damage: 3, self.disturb: 3, self.heal: 3}
        for _ in range(ACTIONS):
            self.model.advance(ACTION_US)
            self.workload.append(self.random.choice([1, 2]))
            self.random.choices(list(weights), list(weights.values()))[0]()
            assert self.copies.items() <= self.storage.files.items(), "another cluster's folder was changed"
        self.heal()
        self.storage.unreadable.clear()
        assert self.purge(), "a purge fails without any fault"
        return self.counts

    # Commands.

    def back_up(self):
        process = self.random.choice([self.repeating, self.repeating, self.model.process(**self.policy)])
        self._finish(process.start(full=self.random.random() < 0.1))

    def kill(self):
        process = self.model.process(**self.policy).start(full=self.random.random() < 0.7)
        with suppress(BackupError):
            all(process.step() for _ in range(self.random.randrange(120)))
        self.storage.interrupts_writes = self.random.random() < 0.5
        while process.operations:
            process.carry_out(0)
        self.storage.interrupts_writes = False

    def purge(self):
        self.workload.erase(self.random.choice([1, 2]))
        if not self.storage.lists_late:
            self.storage.unlisted.clear()  # Nothing could find an old file that is hidden while new ones are listed.
        process = self._finish(self.model.start_purge())
        if process.result:
            stored = self.storage.files | self.storage.old_versions | self.storage.temporary
            entries = b"".join(self._entries_written_to(path) for path, data in stored.items() if data)
            assert not any(data in entries for data in self.workload.erased), "a purge has left erased data"
        else:
            assert not any(point.pruned for point in process.points)
        self.counts["purges" if process.result else "failed purges"] += 1
        return process.result

    def _finish(self, process):
        process.points.clear()
        with suppress(BackupError):
            process.finish()
        for point in process.points:
            assert self._restores(point.until_us), "a reported recovery point cannot be restored"
            self.counts.update(points=1, pruned=len(point.pruned))
        return process

    # Faults.

    def damage(self):
        files, fault = self.storage.files, self.random.choice(["lost", "emptied", "resized", "hidden", "unreadable"])
        if not (chains := [each for each in self._chains(files) if each.sizes]):
            return
        chain = self.random.choice([*chains, chains[-1]])
        path = self.random.choice(sorted(chain.sizes)).path
        if fault == "lost":
            del files[path]
        elif fault == "hidden":
            self.storage.unlisted.add(path)
        elif fault == "unreadable":
            self.heal()  # No listing shows this fault, so a verification must be able to record it.
            self.storage.unreadable.update(self.random.choice([[path], [name.path for name in chain.sizes]]))
            assert not self._audit(Audit.verify_all)
        else:
            files[path] = files[path][: -1 if fault == "resized" else 0]
        self._check_intact_chains()

    def disturb(self):
        storage, fault = self.storage, self.random.choice(["full", "full", "refusal", "late", "versions", "foreign"])
        if fault == "full":
            storage.capacity_bytes = sum(map(len, storage.files.values())) + self.random.choice([0, 1500, 4000])
        elif fault == "refusal":
            storage.refused = {self.random.choice(["write", "delete"])}
        elif fault == "late":
            storage.lists_late = True
        elif fault == "versions":
            storage.is_versioned = True
        else:
            self.copies |= {path.replace(self.cluster_id, FOREIGN): data for path, data in storage.files.items()}
            storage.files |= self.copies
            storage.unreadable.add("private/")
            self._check_intact_chains()

    def heal(self):
        storage = self.storage
        storage.capacity_bytes, storage.refused, storage.lists_late, storage.is_versioned = None, set(), False, False
        storage.unlisted.clear()
        storage.old_versions.clear()
        storage.unreadable.discard("private/")
        while self.copies:
            del storage.files[self.copies.popitem()[0]]

    # Checks.

    def _check_intact_chains(self):
        storage = self.storage
        summaries = {each.name: summarize(storage, each) for each in chains_in(storage.list_files(self.cluster_id))}
        usable = storage.files.keys() - storage.unreadable - storage.unlisted
        intact = {
            path: data for path, data in storage.written.items() if path in usable and storage.files[path] == data
        }
        if chains := [chain for chain in self._chains(intact) if chain.until_us]:
            chain = self.random.choice(chains)
            assert chain.name in summaries
            output = Mock()
            is_verified = self._audit(Audit.verify_restore, chain.until_us, output=output)
            is_refused = any(call.args[0].refusals for call in output.verdict.call_args_list)
            assert self._restores(chain.until_us, undo_protections=is_refused), "an intact chain cannot be restored"
            assert is_verified, "an intact chain fails its verification"
            self.counts["restores beside damage"] += 1

    def _chains(self, files):
        return chains_in(StoredFile(path, len(files[path])) for path in files if path.startswith(self.cluster_id))

    def _audit(self, method, *arguments, output=None):
        process = self.model.process()
        audit = Audit(process, self.storage, self.cluster_id, (), output or Mock())
        return process.start(method(audit, *arguments)).finish().result

    def _restores(self, until_us, undo_protections=False):
        store = NodeStore(MemoryEngine())
        try:
            options = RestoreOptions(cluster_id=self.cluster_id, undo_protections=undo_protections)
            Restorer(store, self.storage, options).restore(until_us)
        except (BackupError, UsageError) as error:
            print(error)  # noqa: T201 - pytest shows it with the failure
            return False
        # Each entry has the digest of all before it.
        logs = enumerate(self.model.logs.until(until_us))
        return all(store.entry(partition, store.last_index(partition)) == log[-1].data for partition, log in logs)

    def _entries_written_to(self, path):
        original = MemoryRepository()
        original.files = self.storage.written
        file = BackupFile(original, FileName.parse(path.replace(FOREIGN, self.cluster_id).replace("/.", "/")), ())
        return b"".join(entry.data for _, entries in file.read_blocks(file.table.blocks) for entry in entries)


def run_histories(make_model, seeds):
    counts = Counter()
    for seed in range(seeds):
        try:
            counts += History(make_model(seed)).run()
        except Exception as error:
            error.add_note(f"in the history of seed {seed}")
            raise
    return counts


def test_the_invariants_hold_in_a_faulty_repository_with_killed_runs(make_model):
    counts = run_histories(make_model, SEEDS)

    assert min(counts[key] for key in ("points", "pruned", "purges", "restores beside damage")) > SEEDS
    assert counts["failed purges"]


BUGS = {
    "a repeating run overlooks a hole": (
        "a reported recovery point cannot be restored",
        Change(Backup._is_still_current, "- if not listed >= self._files:\n+ if False:"),
    ),
    "an unchecked purge resumes an old full backup": (
        "a purge has left erased data",
        Change(Backup._reach_point, "- survey.unfinished = None\n+ pass"),
        Change(
            Purge._find_remains, "- if header.gone_before_us >= self.gone_before_us:\n+ if chain.name == point.chain:"
        ),
    ),
}


@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_found(make_model, name):
    finding, *changes = BUGS[name]

    with planted(Plant(name, "", "", 0, (), tuple(changes))), pytest.raises(AssertionError, match=finding):
        run_histories(make_model, 20)
