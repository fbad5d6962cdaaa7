"""The final log of one replica, read from a node's offline dump or directly from its store.

A store has every field. A dump omits positions, timestamps, contents and sessions: positions are derived by counting a
context's events, and the rest stays unknown and unchecked.
"""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import repeat
from typing import Any, NamedTuple
from uuid import UUID

from histories.recording import digest_of
from rewind_cluster.columns import ID_BYTES, Events, starts, unpack_events
from rewind_cluster.entry import Entry, EntryKind
from rewind_cluster.errors import DamagedError
from rewind_cluster.group_records import Operation, unpack_operation
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.group_messages import Backlog
from rewind_cluster.records import RecordBatch, RecordKind, iterate_body, unpack_marking, unpack_run
from rewind_node.partition.applied.group_table import GroupTable
from rewind_node.storage.log.store import NodeStore

# A position whose event went to a sibling in a split is an append to this stream, which no client can write or read.
SIBLING = ""


class StoredAppend(NamedTuple):
    """The events that one append added to one stream.

    In a log from a dump, `digests` and `types` are empty, and `first_timestamp`, `session` and `sequence` are 0.
    """

    stream: str
    first_version: int
    first_position: int
    first_timestamp: int
    ids: tuple[str, ...]
    digests: tuple[str, ...] = ()
    session: int = 0
    sequence: int = 0
    types: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class StoredEntry:
    """One log entry. `digest`: that of its header, in hexadecimal, which chains all earlier entries.

    `groups`: its consumer group operations; `marks`: the tracking marks that it sets. A dump has neither.
    """

    index: int
    term: int
    digest: str
    context: int = 0
    appends: tuple[StoredAppend, ...] = ()
    groups: tuple[Operation, ...] = ()
    marks: tuple[tuple[str, int], ...] = ()


class GroupView(NamedTuple):
    """A consumer group's state in one partition.

    By position: `failed`, the attempts and whether it waits; `parked`, the attempts and the replays that were begun.
    """

    checkpoint: int
    owner: str
    epoch: int
    max_attempts: int
    settled: tuple[tuple[int, int], ...]
    failed: dict[int, tuple[int, bool]]
    parked: dict[int, tuple[int, int]]
    backlogs: tuple[Backlog, ...] = ()


GroupViews = dict[tuple[int, str], GroupView]  # by context and group


@dataclass(slots=True)
class StoredLog:
    """One replica's log. `node`: a label for messages. `committed`: the highest index known to be committed.

    `damage`: one message for each unreadable item. `groups`: the states of consumer groups as of `committed`, None
    where they are not known. `marks`: likewise the tracking marks, by context and name.
    """

    node: str
    partition: int
    committed: int = 0
    entries: list[StoredEntry] = field(default_factory=list)
    damage: list[str] = field(default_factory=list)
    groups: GroupViews | None = None
    marks: dict[tuple[int, str], int] | None = None


def log_of_store(
    store: NodeStore,
    partition: int,
    node: str,
    committed: int | None = None,
    originals: Callable[[Entry], Iterable[Entry]] = lambda entry: (entry,),
) -> StoredLog:
    """Return a replica's log. `committed`: the applied index of its core, by default the stored one.

    The stored applied index trails the core's by up to one index checkpoint. `originals` returns the entries that a
    compacted one has replaced, because histories are checked against the uncompacted log.
    """
    if committed is None:
        state = store.replica_state(partition)
        committed = 0 if state is None else state.applied
    log = StoredLog(node, partition, committed)
    index, last = 1, store.last_index(partition)
    while index <= last:
        try:
            entry = Entry.decode(store.entry(partition, index))
            log.entries += map(_stored_entry, originals(entry))
            index += entry.index - entry.first_index
        except DamagedError as error:
            log.damage.append(f"entry {index}: {error}")
        index += 1
    return log


def _stored_entry(entry: Entry) -> StoredEntry:
    appends: list[StoredAppend] = []
    groups: list[Operation] = []
    marks: list[tuple[str, int]] = []
    if entry.kind is EntryKind.RECORDS:
        for record in iterate_body(entry.body):
            if record.kind == RecordKind.RUN:
                appends += _stored_appends(entry, unpack_run(record.payload), unpack_events(record.events))
            elif record.kind == RecordKind.GROUP:
                groups.append(unpack_operation(record.payload))
            elif record.kind == RecordKind.MARK:
                marks += unpack_marking(record.payload).marks.items()
    if entry.is_split:
        for offset in set(range(entry.event_count)) - set(entry.event_offsets):
            position, timestamp = entry.first_position + offset, entry.timestamp + offset
            appends.append(StoredAppend(SIBLING, 0, position, timestamp, ("no event",), ("none",), types=("",)))
        appends.sort(key=lambda append: append.first_position)
    header = entry.index, entry.term, entry.digest.hex(), entry.context
    return StoredEntry(*header, tuple(appends), tuple(groups), tuple(marks))


def views_of(table: GroupTable) -> GroupViews:
    """Return the groups that a replica holds."""
    return {
        key: GroupView(
            state.checkpoint,
            state.owner.hex(),
            state.epoch,
            state.max_attempts,
            tuple(state.settled),
            {position: (failures.attempts, failures.waiting) for position, failures in sorted(state.failed.items())},
            {position: (parked.attempts, parked.replay) for position, parked in sorted(state.parked.items())},
            tuple(sorted(state.backlogs)),
        )
        for key, state in sorted(table.items())
    }


def _stored_appends(entry: Entry, run: RecordBatch, events: Events) -> Iterator[StoredAppend]:
    """Yield each part of each append of a run."""
    ids = [events.ids[start : start + ID_BYTES].hex() for start in range(0, len(events.ids), ID_BYTES)]
    digests = list(map(digest_of, events.types, events.datas, events.metadatas or repeat(None)))
    pieces = list(starts(run.counts, len(run.streams)))
    for sequence, (first, beyond) in enumerate(starts(run.parts, run.append_count), run.first_sequence):
        for part in range(first, beyond):
            start, stop = pieces[part]
            offset = entry.event_offsets[run.offset + start]
            yield StoredAppend(
                run.streams[part],
                run.first_versions[part],
                entry.first_position + offset,
                entry.timestamp + offset,
                tuple(ids[start:stop]),
                tuple(digests[start:stop]),
                run.session,
                sequence,
                tuple(events.types[start:stop]),
            )


def logs_of_dump(node: str, lines: Iterable[bytes | str]) -> list[StoredLog]:
    """Return a node's logs from the output of `rewind-node dump`. Node-wide corruption is listed under partition 0."""
    logs: dict[int, StoredLog] = {}
    heads: Counter[tuple[int, int]] = Counter()  # newest position by partition and context
    for text in lines:
        line: dict[str, Any] = json.loads(text)
        partition = CONTROL if line["partition"] is None else line["partition"]
        log = logs.setdefault(partition, StoredLog(node, partition))
        if line["kind"] == "state":
            log.committed = line["applied"]
        elif line["kind"] == "damage":
            log.damage.append(f"{line['table']} {line['where']}: {line['error']}")
        else:
            log.entries.append(_dumped_entry(line, heads))
    return [logs[partition] for partition in sorted(logs)]


def _dumped_entry(line: dict[str, Any], heads: Counter[tuple[int, int]]) -> StoredEntry:
    space = (line["partition"], line["context"])
    appends = []
    for append in line["appends"]:
        ids = tuple(UUID(event_id).hex for event_id in append["ids"])
        appends.append(StoredAppend(append["stream"], append["version"], heads[space] + 1, 0, ids))
        heads[space] += len(ids)
    return StoredEntry(line["index"], line["term"], line["digest"], line["context"], tuple(appends))
