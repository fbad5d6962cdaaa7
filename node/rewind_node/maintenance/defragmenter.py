"""The defragmenter: it decides when a node defragments, runs the slices, and knows what the files may still hold.

Defragmentation copies the database into a new file, which leaves the last bytes of deleted data behind. A run records
at its start, in a `Note`, how far each log is compacted and which partitions have no data here. The note is written
into the new file, so one rename both removes the deleted data and publishes the note. The note names the cluster and
the replica IDs, so it says nothing about a replica that was created later.

A run also removes a replica whose deletion a corrupt page blocks, by leaving its rows out. That run is due at once,
because the partition lacks a replica until then.

A run compresses the rows that it copies, so one is also due when `compression` is turned on while this node has
replicas. The stored note records that, so a restart does not lose it.

Other runs begin `defrag-every` apart, unless a partition is *overdue*: its deletions have been pending for that long,
and its leader waits for this node. A recent run does not prevent that. A replica may have come or gone since, and
deletions that follow the snapshot of a `GONE` count as pending since that snapshot, however much later they came.

A compaction may be *held* for a backup; see `backup_holds`. That must delay no erasure, also not in another partition,
because `gone_before` is that of the slowest. So while an erasure is pending, a held pass makes a run due as if it had
ended. When that run would begin, the holds end, and the run waits for their passes.

A *slice* is one short step of the copy. The throttle decides when the next may run.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, ClassVar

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
from rewind_node.storage.log.dropping import remaining_ranges
from rewind_node.storage.log.log_pieces import KEY, restore_piece_keys

if TYPE_CHECKING:
    from rewind_node.storage.base.tables import Defragmentation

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


class Defragmenter:
    """The defragmentations of one node. It is a job of the throttle."""

    needs_commit: ClassVar[bool] = False

    def __init__(self, state: State, replica_deletion: ReplicaDeletion) -> None:
        self.lacks_room = False  # This says that the last attempt failed for lack of disk space.
        self.awaits_held_passes = False  # The next run is for an erasure, and waits only for compactions.
        self._state = state
        self._replica_deletion = replica_deletion
        self._omitted: set[int] = set()  # The last attempt has left out these undeletable replicas.
        self._failures: list[str] = []  # the reasons of the last two attempts that have failed in a row
        self._stored = Note()
        with suppress(DamagedError, msgspec.MsgspecError):  # Without the note, the node only defragments again.
            self._stored = msgspec.msgpack.decode(state.store.node_value(NOTE_KEY) or b"", type=Note)
        self._run: tuple[Defragmentation, Note] | None = None
        self._due_us: int | None = None  # The node has been due since this time.
        self._failed_us: int | None = None
        self._was_plain = False  # At the last check, compression was off and this node had data replicas.
        # The next run waits until each partition here is compacted up to this snapshot index.
        self._awaited: dict[int, int] | None = None
        # By partition: the replica, the index up to which its log is compacted, and that entry's timestamp.
        self._compacted_times: dict[int, tuple[Replica, int, int]] = {}

    @property
    def is_due(self) -> bool:
        """Whether a defragmentation is in progress."""
        return self._run is not None

    is_active = is_due

    @property
    def failure(self) -> str:
        """Why this node cannot defragment without an operator, or "". Lack of room is reported apart."""
        if self._replica_deletion.undeletable and self._every_us is None:
            return "`defrag-every` is `never`"
        # A first failure may have started the repair that removes its cause, or have met a cause that passes.
        is_lasting = len(self._failures) > 1 or (self._failures and self._omitted)
        return self._failures[-1] if is_lasting else ""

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
            if self._run is not None:  # It has copied some rows as they were.
                self._run = self._run[0], replace(self._run[1], awaits_compression=True)
        self._was_plain = not is_on and any(isinstance(each, DataPartition) for each in state.replicas.values())

    def _track_compaction(self, replica: Replica) -> None:
        """Record the timestamp of the snapshot at `compacted`, or 0 if a gap has replaced it.

        Raises `DamagedError`. No run would count for this replica then, so its repair cannot wait for the scrub.
        """
        entry = Entry.decode(self._state.store.entry(replica.partition, replica.compacted))
        self._compacted_times[replica.partition] = replica, replica.compacted, 0 if entry.is_gap else entry.timestamp

    def poll(self, files: Collection[FilesReport], waiting: Collection[WaitingReport], *, is_compacting: bool) -> None:
        """Start a run if one is due. `files` are this node's reports for the partitions in `waiting`."""
        state, every_us, undeletable = self._state, self._every_us, self._replica_deletion.undeletable
        self.awaits_held_passes = False
        if self._run is not None:
            return
        if every_us is None or not (undeletable or self._should_run(files, waiting, every_us)):
            self._due_us, self._awaited, self.lacks_room, self._failures = None, None, False, []
            return
        if self._due_us is None:
            self._due_us = state.now_us
        if undeletable != self._omitted:  # The replica that is new here may be what the last attempt has failed at.
            self._failed_us = None
        is_early = not undeletable and state.now_us < self._due_us + min(DELAY_US, every_us)
        is_retry_early = self._failed_us is not None and state.now_us < self._failed_us + min(RETRY_US, every_us)
        if is_early or is_retry_early or state.repairs:
            return
        # A run that is bound to fail must not end the holds at each attempt.
        may_succeed = not self._failures and state.store.engine.defragmentation_room() >= 0
        ends_holds = may_succeed and any(row.has_erasure for row in waiting)
        if (is_compacting or (ends_holds and any(each.is_held for each in files))) and self._awaits_compaction():
            self.awaits_held_passes = ends_holds
        else:
            self._start()

    def _should_run(self, files: Collection[FilesReport], waiting: Collection[WaitingReport], every_us: int) -> bool:
        state = self._state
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

    def _awaits_compaction(self) -> bool:
        """Return whether a compaction that was due at the first call is unfinished.

        Compactions that become due later are ignored, because they could delay the run for ever.
        """
        replicas = self._state.replicas
        if self._awaited is None:
            data = {number: each for number, each in replicas.items() if isinstance(each, DataPartition)}
            rows = {number: each.index.snapshots.row for number, each in data.items()}
            self._awaited = {number: row.verified for number, row in rows.items() if row.last_deletion}
        return any(number in replicas and replicas[number].compacted < last for number, last in self._awaited.items())

    def _start(self) -> None:
        state = self._state
        self._awaited = None
        replicas = {
            partition: (int(replica.raft.replica), compacted, timestamp)
            for partition, (replica, compacted, timestamp) in self._compacted_times.items()
            if state.replicas.get(partition) is replica
        }
        dropped = set(layout.logged_partitions(state.store.engine.tables())).difference(self._partitions_with_rows())
        self._omitted = set(self._replica_deletion.undeletable)
        ranges = [each for partition in self._omitted for each in remaining_ranges(state.store.engine, partition)]
        absent = {partition: highest_id(state.store, partition) for partition in sorted(dropped | self._omitted)}
        try:
            self._run = state.store.engine.defragment(ranges), Note(state.cluster_id, state.wall_us, replicas, absent)
        except DefragmentationError as error:
            self._fail(error)
        else:
            state.log.info("defragmenting the database")

    # Running.

    def work(self, *, wait: bool) -> bool:
        """Do one slice, and return whether there was one. The last commits the store and switches to the new file."""
        if wait or self._run is None:
            return False
        state, (run, note) = self._state, self._run
        try:
            if state.repairs:
                raise DefragmentationError("a replica is corrupt")
            if run.work():
                state.store.commit()
                key = NOTE_KEY.encode()
                run.switch(layout.NODE, [(key, layout.seal(key, msgspec.msgpack.encode(note)))])
                self._stored, self._run, self._due_us, self._failed_us, self.lacks_room = note, None, None, None, False
                self._replica_deletion.finish(sorted(self._omitted))
                self._omitted, self._failures = set(), []
                state.defragmentations += 1
                state.log.info("defragmented the database")
        except DefragmentationError as error:
            run.abandon()
            self._fail(error)
        return True

    def _fail(self, error: DefragmentationError) -> None:
        lacks_room = isinstance(error, NoRoomError)
        if not (lacks_room and self.lacks_room):
            self._state.log.warning("the database is not defragmented now; trying again later", reason=str(error))
        self._run, self._failed_us, self.lacks_room = None, self._state.now_us, lacks_room
        self._failures = [] if lacks_room or self._state.repairs else [*self._failures[-1:], str(error)]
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
