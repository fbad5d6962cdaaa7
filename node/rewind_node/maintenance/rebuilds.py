"""Rebuilds: replicas that have their log and vote, and apply it in the background to get their indexes.

A repaired replica rebuilds, and so does one that replaces the replica of a node that is down. Its partition survives
the next failure as soon as the log has arrived, so such a node receives all its logs before it applies any.

A rebuilding replica serves no reads, and its node is not ready. If it is elected, it applies at full speed, and
transfers leadership unless it is done at once. A row in the store lets a restart continue the rebuild.
"""

from enum import Enum, auto
from typing import NamedTuple

from rewind_node.partition.data_partition import CURRENT_WITHIN_US, DataPartition
from rewind_node.partition.replica import APPLY_BYTES_MAX
from rewind_node.state import State
from rewind_node.storage.base.layout import NODE
from rewind_node.storage.log.store import NodeStore

SLICE_BYTES = 256 * 1024  # Applying so many bytes of single appends takes about 10 ms.
COPY_PAUSE_US = 1_000_000  # If no entries of a copy have come for so long, the node has time to apply.


def _key(partition: int) -> str:
    return f"rebuilding:{partition}"


def mark_rebuild(store: NodeStore, partition: int) -> None:
    """Record that a data partition's replica rebuilds when it is loaded; the caller commits."""
    store.put_node_value(_key(partition), b"")


def clear_mark(store: NodeStore, partition: int) -> None:
    """Record that a partition's replica does not rebuild."""
    store.engine.delete(NODE, [_key(partition).encode()])


def is_marked(store: NodeStore, partition: int) -> bool:
    """Return whether a replica's rebuild is unfinished, or raise `DamagedError`."""
    return store.node_value(_key(partition)) is not None


def replaces_dead_node(state: State, partition: int) -> bool:
    """Return whether this node takes a partition over from a node that is down.

    A move from a live node builds the indexes first, so that the partition never has fewer replicas that serve.
    """
    nodes = state.cluster_map.converged(partition).replicas
    return any(state.cluster_map.successor(node) == state.me.id and not state.peers.is_up(node) for node in nodes)


class _Pace(Enum):
    """How much of its committed log a replica applies in each turn. A replica that does not rebuild has `FULL`."""

    PAUSED = auto()  # It applies nothing, and asks for no turn to do so.
    SLICE = auto()
    FULL = auto()


def _set_pace(replica: DataPartition, pace: _Pace) -> None:
    """Limit a replica's own applying, which it does in its next turns. Nothing else writes `apply_bytes_max`."""
    replica.apply_bytes_max = {_Pace.PAUSED: 0, _Pace.SLICE: SLICE_BYTES, _Pace.FULL: APPLY_BYTES_MAX}[pace]


class _Phase(Enum):
    """The phases of a rebuild, which `Rebuilds._advance` chooses in each turn.

    `RECENT` may be skipped or repeated. A rebuild returns to `BACKLOG` whenever a copy of the log is arriving.
    """

    # The log that the replica had, or that is still being copied to it, is applied in slices.
    BACKLOG = auto()
    # Entries that came during the rebuild are applied at full speed, or the replica might never catch up.
    RECENT = auto()
    DONE = auto()


class _Target(NamedTuple):
    """A rebuild's phase, the entry up to which that applies the log, and when the entry was chosen."""

    phase: _Phase
    last_index: int
    set_us: int


class Rebuilds:
    """A node's rebuilding replicas, of which one at a time applies entries. The throttle calls `work`."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._targets: dict[DataPartition, _Target] = {}

    def add(self, replica: DataPartition) -> None:
        """Begin or continue the rebuild of a replica that was just loaded."""
        replica.is_rebuilding = True
        _set_pace(replica, _Pace.PAUSED)
        self._targets[replica] = _Target(_Phase.BACKLOG, replica.raft.log.last_index, self._state.now_us)

    @property
    def is_active(self) -> bool:
        """Whether a rebuild is unfinished, even if it waits for entries."""
        return bool(self._targets)

    @property
    def is_due(self) -> bool:
        """Whether a slice could be done now."""
        is_behind = any(replica.applied < replica.raft.commit for replica in self._targets)
        return is_behind and not any(map(self._is_receiving, self._targets))

    def _is_receiving(self, replica: DataPartition) -> bool:
        queue = self._state.append_queues.get(replica.partition)
        return queue is not None and (bool(queue) or self._state.now_us - queue.copied_us < COPY_PAUSE_US)

    def work(self, *, wait: bool, is_free: bool) -> bool:
        """Set how much each replica may apply in this turn, and return whether one applies anything.

        `wait`: the throttle has no time for a slice. `is_free`: no client would notice a long turn, so checkpoints may
        be larger, which saves merges.
        """
        state, is_applying = self._state, False
        wait = wait or any(map(self._is_receiving, self._targets))
        for replica in list(self._targets):
            if state.replicas.get(replica.partition) is not replica:
                del self._targets[replica]
                continue
            target = self._targets[replica] = self._advance(replica, self._targets[replica])
            if target.phase is _Phase.DONE:
                self._finish(replica)
                continue
            if target.phase is _Phase.RECENT or replica.raft.led_term:  # A leader must not keep its partition waiting.
                pace = _Pace.FULL
            else:
                pace = _Pace.PAUSED if wait or is_applying else _Pace.SLICE
            _set_pace(replica, pace)
            if pace is not _Pace.PAUSED and replica.applied < replica.raft.commit:
                replica.index.share_checkpoint_rows(1 if is_free else len(state.cluster_map.partitions))
                state.touch(replica)
                is_applying = True
        return is_applying

    def _advance(self, replica: DataPartition, target: _Target) -> _Target:
        """Return a replica's target for this turn, which is a new one if it has reached the present one."""
        raft, now_us = replica.raft, self._state.now_us
        if replica.partition in self._state.append_queues:  # A learner's log is still arriving.
            return _Target(_Phase.BACKLOG, raft.log.last_index, now_us)
        last_index = min(target.last_index, raft.log.last_index)  # A new leader may have truncated the log.
        if replica.applied < max(1, last_index):
            return target
        is_current = replica.applied >= raft.commit or now_us - target.set_us < CURRENT_WITHIN_US
        return _Target(_Phase.DONE if is_current else _Phase.RECENT, raft.commit, now_us)

    def _finish(self, replica: DataPartition) -> None:
        del self._targets[replica]
        replica.is_rebuilding = False
        _set_pace(replica, _Pace.FULL)
        replica.index.share_checkpoint_rows(len(self._state.cluster_map.partitions))
        clear_mark(replica.store, replica.partition)
        self._state.touch(replica)
        self._state.log.info("a replica has built its indexes, and serves reads", partition=replica.partition)
