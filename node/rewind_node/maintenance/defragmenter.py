"""The defragmenter: it decides when a node defragments, runs the slices, and knows what the files may still hold.

Defragmentation copies the database into a new file, which leaves the last bytes of deleted data behind. A run records
at its start, in a `Note`, how far each log is compacted and which partitions have no data here. The note is written
into the new file, so one rename both removes the deleted data and publishes the note. The note names the cluster and
the replica IDs, so it says nothing about a replica that was created later.

A run has one of three *causes*, and none while `defrag-every` is `never`. `Phase` shows what follows from a cause.

1. A corrupt page blocks the deletion of a replica. The run removes the replica by leaving its rows out. It begins at
   once, because the partition lacks a replica until then.
2. `compression` was turned on while this node had replicas, and a run compresses the rows that it copies. The stored
   note records this cause, so a restart does not lose it.
3. The files hold deleted data. Such runs begin `defrag-every` apart, unless a partition is *overdue*: its deletions
   have been pending for that long, and its leader waits for this node. A recent run does not prevent that. A replica
   may have come or gone since, and deletions that follow the snapshot of a `GONE` count as pending since that
   snapshot, however much later they came.

A compaction may be *held* for a backup; see `backup_holds`. That must delay no erasure, also not in another partition,
because `gone_before` is that of the slowest. So while an erasure is pending, a held pass makes a run due as if it had
ended. When that run would begin, the holds end, and the run waits for their passes.

A *slice* is one short step of the copy. The throttle decides when the next may run.
"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import ClassVar, NamedTuple

import msgspec
from msgspec.structs import replace

from rewind_cluster.deletion.progress import FilesReport, Stage, WaitingReport
from rewind_cluster.entry import Entry
from rewind_cluster.errors import DamagedError
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.replica import Replica
from rewind_node.placement.replica_lifecycle import ReplicaDeletion, highest_id
from rewind_node.state import State
from rewind_node.storage.base import layout
from rewind_node.storage.base.damaged_keys import corrupt_partitions
from rewind_node.storage.base.errors import CorruptKeyError, DefragmentationError, NoRoomError
from rewind_node.storage.base.tables import Defragmentation
from rewind_node.storage.log.dropping import remaining_ranges
from rewind_node.storage.log.log_pieces import KEY, restore_piece_keys

NOTE_KEY = "defragged"
DELAY_US = 30_000_000  # A run starts this long after it is due, so that it also covers the deletions that follow soon.
RETRY_US = 600_000_000  # An abandoned run is repeated after this time. `defrag-every` caps both delays.
# A leader that may be waiting for a run reports one of these.
DEFRAG_STAGES = Stage.DEFRAG, Stage.NO_SPACE, Stage.FAILED, Stage.BACKUP


class Note(msgspec.Struct, frozen=True, array_like=True):
    """The state at the start of a defragmentation. The keys are partitions.

    `replicas` has each replica's ID, the index up to which its log is compacted, and that entry's timestamp. `absent`
    has the highest replica ID that was ever used here, for each partition whose rows were all deleted.
    `awaits_compression` is set later, if compression is turned on after that start.
    """

    cluster_id: str = ""
    began_wall_us: int = 0
    replicas: dict[int, tuple[int, int, int]] = {}
    absent: dict[int, int] = {}
    awaits_compression: bool = False


class Phase(Enum):
    """The state of a node's current or next run.

    | from        | when                                | to      | in       |
    |-------------|-------------------------------------|---------|----------|
    | IDLE        | there is a cause                    | DUE     | `poll`   |
    | DUE, FAILED | there is no cause any more          | IDLE    | `poll`   |
    | DUE, FAILED | the wait is over, and a copy begins | RUNNING | `_start` |
    | DUE, FAILED | the wait is over, but no copy can   | FAILED  | `_fail`  |
    | RUNNING     | the copy is abandoned               | FAILED  | `_fail`  |
    | RUNNING     | the copy has replaced the database  | IDLE    | `work`   |

    In DUE and FAILED, a run waits for its time, then for repairs, and then for compactions.
    """

    IDLE = auto()
    DUE = auto()
    RUNNING = auto()
    FAILED = auto()


@dataclass(slots=True)
class _Run:
    """One run, with all its attempts. Each change to or from IDLE makes a new one, which resets all fields."""

    phase: Phase = Phase.IDLE
    due_us: int = 0  # when it became DUE
    # The next attempt waits until each partition here is compacted up to this snapshot index.
    awaited: dict[int, int] | None = None
    copy: Defragmentation | None = None  # only while RUNNING
    note: Note = field(default_factory=Note)  # what the copy will publish
    omitted: frozenset[int] = frozenset()  # the undeletable replicas that the latest attempt leaves out
    # These two describe the failed attempts, and stay while the next is RUNNING.
    lacks_room: bool = False
    reasons: tuple[str, ...] = ()  # of the last two in a row; a lack of room or a repair ends the row


class _Failure(NamedTuple):
    at_us: int
    omitted: frozenset[int]


class Defragmenter:
    """The defragmentations of one node. It is a job of the throttle."""

    needs_commit: ClassVar[bool] = False

    def __init__(self, state: State, replica_deletion: ReplicaDeletion) -> None:
        self.awaits_held_passes = False  # The next run is for an erasure, and waits only for compactions.
        self._state = state
        self._replica_deletion = replica_deletion
        self._stored = Note()
        with suppress(DamagedError, msgspec.MsgspecError):  # Without the note, the node only defragments again.
            self._stored = msgspec.msgpack.decode(state.store.node_value(NOTE_KEY) or b"", type=Note)
        self._run = _Run()
        # Only a success clears this, so that a cause that goes and returns does not shorten the pause after a failure.
        self._last_failure: _Failure | None = None
        self._was_plain = False  # At the last check, compression was off and this node had data replicas.
        # By partition: the replica, the index up to which its log is compacted, and that entry's timestamp.
        self._compacted_times: dict[int, tuple[Replica, int, int]] = {}

    @property
    def is_due(self) -> bool:
        """Whether the throttle has a slice to run, which is so while RUNNING, and not while DUE."""
        return self._run.phase is Phase.RUNNING

    is_active = is_due

    @property
    def lacks_room(self) -> bool:
        """Whether the last attempt has failed for lack of disk space."""
        return self._run.lacks_room

    @property
    def failure(self) -> str:
        """Why this node cannot defragment without an operator, or "". Lack of room is reported apart."""
        if self._replica_deletion.undeletable and self._every_us is None:
            return "`defrag-every` is `never`"
        # A first failure may have started the repair that removes its cause, or have met a cause that passes.
        reasons = self._run.reasons
        is_lasting = len(reasons) > 1 or (reasons and self._run.omitted)
        return reasons[-1] if is_lasting else ""

    @property
    def _every_us(self) -> int | None:
        return self._state.map.settings.defrag_every_us if self._state.map else None

    @property
    def _note(self) -> Note:
        return self._stored if self._stored.cluster_id == self._state.cluster_id else Note()

    def files_reports(self, partitions: Collection[int], held: Collection[int]) -> tuple[FilesReport, ...]:
        """Return, for each of these data partitions, how much of its deleted data may remain in this node's files."""
        state, note = self._state, self._note
        has_rows = self._partitions_with_rows() if any(each not in state.replicas for each in partitions) else set()
        reports = []
        for partition in partitions:
            placement, replica = state.cluster_map.placement(partition).index, state.replicas.get(partition)
            if replica is None:
                reports.append(FilesReport(partition, placement, is_clean=self._is_clean(partition, has_rows)))
                continue
            replica_id, defragged, timestamp = note.replicas.get(partition, (0, 0, 0))
            # The note does not apply to another replica, or to a log that is less compacted than it was then.
            if replica_id != replica.raft.replica or defragged > replica.compacted:
                defragged = timestamp = 0
            known = placement, replica.raft.replica, replica.compacted, defragged, timestamp
            reports.append(FilesReport(partition, *known, is_held=partition in held))
        return tuple(reports)

    def _is_clean(self, partition: int, has_rows: Collection[int]) -> bool:
        """Return whether this node never had a replica of a partition, or has defragmented since it deleted one."""
        store = self._state.store
        if layout.log_table(partition) not in store.engine.tables():  # A log's table stays when its rows are deleted.
            return True
        return partition not in has_rows and self._note.absent.get(partition) == highest_id(store, partition)

    def _partitions_with_rows(self) -> Collection[int]:
        store = self._state.store
        try:
            return {*store.partitions(), *store.stateless_partitions(), *store.half_dropped_partitions()}
        except DamagedError:
            return layout.logged_partitions(store.engine.tables())

    # Starting.

    def track_compactions(self) -> None:
        """Record the timestamp up to which each log is compacted, before the next compaction removes that entry.

        The setting `compression` is checked here too, because this runs more often than `poll`.
        """
        if self._state.map is not None:
            self._track_compression()
        for partition, replica in self._state.replicas.items():
            if replica.compacted and self._compacted_times.get(partition, ())[:2] != (replica, replica.compacted):
                replica.guard(self._track_compaction, replica)

    def _track_compression(self) -> None:
        """Record in the notes that compression has been turned on, if the last call has found it off."""
        state = self._state
        is_on = state.cluster_map.settings.compression
        if is_on and self._was_plain:
            self._stored = replace(self._note, cluster_id=state.cluster_id, awaits_compression=True)
            state.store.put_node_value(NOTE_KEY, msgspec.msgpack.encode(self._stored))
            if self._run.phase is Phase.RUNNING:  # It has copied some rows as they were.
                self._run.note = replace(self._run.note, awaits_compression=True)
        self._was_plain = not is_on and any(isinstance(each, DataPartition) for each in state.replicas.values())

    def _track_compaction(self, replica: Replica) -> None:
        """Record the timestamp of the snapshot at `compacted`, or 0 if a gap has replaced it.

        Raises `DamagedError`. No run would count for this replica then, so its repair cannot wait for the scrub.
        """
        entry = Entry.decode(self._state.store.entry(replica.partition, replica.compacted))
        self._compacted_times[replica.partition] = replica, replica.compacted, 0 if entry.is_gap else entry.timestamp

    def poll(self, files: Collection[FilesReport], waiting: Collection[WaitingReport], *, is_compacting: bool) -> None:
        """Start a run if one is due. `files` are this node's reports for the partitions in `waiting`."""
        state, every_us = self._state, self._every_us
        self.awaits_held_passes = False
        if self._run.phase is Phase.RUNNING:
            return
        if every_us is None or not self._has_cause(files, waiting, every_us):
            self._run = _Run()
            return
        if self._run.phase is Phase.IDLE:
            self._run = _Run(Phase.DUE, due_us=state.now_us)
        if self._is_too_early(every_us) or state.repairs:
            return
        # A run that is bound to fail must not end the holds at each attempt.
        may_succeed = not self._run.reasons and state.store.engine.defragmentation_room() >= 0
        ends_holds = may_succeed and any(row.has_erasure for row in waiting)
        if (is_compacting or (ends_holds and any(each.is_held for each in files))) and self._awaits_compaction():
            self.awaits_held_passes = ends_holds
        else:
            self._start()

    def _has_cause(self, files: Collection[FilesReport], waiting: Collection[WaitingReport], every_us: int) -> bool:
        state = self._state
        if self._replica_deletion.undeletable:
            return True
        if self._note.awaits_compression and state.cluster_map.settings.compression:
            return True
        # A last run in the future means a wrong clock, and delays nothing.
        if not 0 <= state.wall_us - self._note.began_wall_us < every_us:
            return self._would_help(files, waiting)
        blocked = (row for row in waiting if row.stage in DEFRAG_STAGES and state.me.name in row.nodes)
        overdue = {row.partition for row in blocked if state.age_us(row.since) >= every_us}
        return self._would_help([each for each in files if each.partition in overdue], waiting)

    def _would_help(self, files: Collection[FilesReport], waiting: Collection[WaitingReport]) -> bool:
        """Return whether a log was compacted, or a replica completely deleted, since the last run."""
        has_erasure = any(row.has_erasure for row in waiting)
        if any(each.compacted > each.defragged or (each.is_held and has_erasure) for each in files):
            return True
        remains = {each.partition for each in files if not each.replica and not each.is_clean}
        return bool(remains and remains.difference(self._partitions_with_rows()))

    def _is_too_early(self, every_us: int) -> bool:
        """Return whether the pause after a failure, or the delay of a run that is DUE, still lasts."""
        now_us, failure, undeletable = self._state.now_us, self._last_failure, self._replica_deletion.undeletable
        # A further undeletable replica ends the pause, because it may be what the attempt has failed at.
        if failure and failure.omitted == undeletable and now_us < failure.at_us + min(RETRY_US, every_us):
            return True
        return self._run.phase is Phase.DUE and not undeletable and now_us < self._run.due_us + min(DELAY_US, every_us)

    def _awaits_compaction(self) -> bool:
        """Return whether a compaction that was due at the first call is unfinished.

        Compactions that become due later are ignored, because they could delay the run for ever.
        """
        run, replicas = self._run, self._state.replicas
        if run.awaited is None:
            data = {number: each for number, each in replicas.items() if isinstance(each, DataPartition)}
            rows = {number: each.index.snapshots.row for number, each in data.items()}
            run.awaited = {number: row.verified for number, row in rows.items() if row.last_deletion}
        return any(number in replicas and replicas[number].compacted < last for number, last in run.awaited.items())

    def _start(self) -> None:
        state, run = self._state, self._run
        run.awaited, run.omitted = None, frozenset(self._replica_deletion.undeletable)
        replicas = {
            partition: (int(replica.raft.replica), compacted, timestamp)
            for partition, (replica, compacted, timestamp) in self._compacted_times.items()
            if state.replicas.get(partition) is replica
        }
        dropped = set(layout.logged_partitions(state.store.engine.tables())).difference(self._partitions_with_rows())
        ranges = [each for partition in run.omitted for each in remaining_ranges(state.store.engine, partition)]
        absent = {partition: highest_id(state.store, partition) for partition in sorted(dropped | run.omitted)}
        try:
            run.copy = state.store.engine.defragment(ranges)
        except DefragmentationError as error:
            self._fail(error)
        else:
            run.phase, run.note = Phase.RUNNING, Note(state.cluster_id, state.wall_us, replicas, absent)
            state.log.info("defragmenting the database")

    # Running.

    def work(self, *, wait: bool) -> bool:
        """Do one slice, and return whether there was one. The last commits the store and switches to the new file."""
        state, run = self._state, self._run
        if wait or run.copy is None:
            return False
        try:
            if state.repairs:
                raise DefragmentationError("a replica is corrupt")
            if run.copy.work():
                state.store.commit()
                key = NOTE_KEY.encode()
                run.copy.switch(layout.NODE, [(key, layout.seal(key, msgspec.msgpack.encode(run.note)))])
                self._stored, self._run, self._last_failure = run.note, _Run(), None
                self._replica_deletion.finish(sorted(run.omitted))
                state.defragmentations += 1
                state.log.info("defragmented the database")
        except DefragmentationError as error:
            run.copy.abandon()
            self._fail(error)
        return True

    def _fail(self, error: DefragmentationError) -> None:
        state, run, lacks_room = self._state, self._run, isinstance(error, NoRoomError)
        if not (lacks_room and run.lacks_room):
            state.log.warning("the database is not defragmented now; trying again later", reason=str(error))
        run.phase, run.copy, run.lacks_room = Phase.FAILED, None, lacks_room
        run.reasons = () if lacks_room or state.repairs else (*run.reasons[-1:], str(error))
        self._last_failure = _Failure(state.now_us, run.omitted)
        if isinstance(error, CorruptKeyError):
            self._repair(error)

    def _repair(self, error: CorruptKeyError) -> None:
        """Correct a corrupt key, or start its replica's repair. No reader may ever need it, but each run would fail."""
        state = self._state
        if error.table == layout.PIECES:
            for _, value in error.rows:
                copy = value[-KEY.size :]
                restore_piece_keys(state.store.engine, copy, copy)
        for partition in sorted(corrupt_partitions(error.table, error.rows, state.replicas)):
            state.replicas[partition].quarantine(str(error))
