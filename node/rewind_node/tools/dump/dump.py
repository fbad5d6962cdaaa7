"""The offline dump of a data directory: one JSON object per line, for people and for checkers.

    {"partition", "kind": "state", "term", "vote", "applied", "last"}
    {"partition", "kind": "entry", "index", "term", "context", "digest", "appends": [{"stream", "version", "ids"}]}
    {"partition", "kind": "damage", "table", "where", "error"}

A replica's `term` and `vote` are Raft's, `applied` is its applied index, and `last` its last log index. `where` is a
log index or a key in hex, if known. `version` is that of the append's first event, `context` is the context's number,
and `digest` is the header's, in hex. The dump changes nothing, refuses a directory in use, and continues past
corruption, which it reports in a `damage` line with the location. It verifies every checksum, that the log lacks no
index, that terms never decrease, and that each entry names the digest of the previous one.

The line of an entry that sets tracking marks also has `marks`: their new values, by name. A compacted entry's line
has `horizon`, and `first`, the first index that it covers. Its appends have their first event's `position`.
On request, each append also has its `events`. To see only the problems, use `grep '"kind": "damage"'`.

LMDB runs in a subprocess, because a corrupt page can crash it. The last line reports such a crash, with `partition`,
`table` and `where` null, because the page's owner is unknown.
"""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from uuid import UUID

from rewind_cluster.columns import ID_BYTES, Events, starts, unpack_events
from rewind_cluster.entry import NO_DIGEST, Entry, EntryKind, read_first_index
from rewind_cluster.errors import DamagedError
from rewind_cluster.records import RecordKind, iterate_body, unpack_marking, unpack_run
from rewind_cluster.util.files import is_regular_file
from rewind_node.storage.base import layout
from rewind_node.storage.base.errors import StorageFailedError
from rewind_node.storage.data_directory import SHARD, DataDirectoryLock, check_database, read_format
from rewind_node.storage.engine.lmdb_reader import DATA_FILE, LmdbReader
from rewind_node.storage.index.stream_blocks import Block
from rewind_node.storage.log import dropping, position_blocks
from rewind_node.storage.log.log_end import log_end
from rewind_node.storage.log.log_pieces import reassemble
from rewind_node.tools.dump.offline_reader import open_offline
from rewind_node.tools.dump.subprocess_isolation import run_isolated

Line = dict[str, Any]

DAMAGE_FIELD = '"kind": "damage"'  # No name can contain this text, because JSON escapes its quotes.
LATER_TABLES = (layout.MARKS, layout.SNAPSHOTS, layout.DELETIONS, layout.SIZES)  # Data of earlier releases lacks these.

# Unpacking an index row also verifies it. In the tables that are not named here, only its checksum is verified.
UNPACK: dict[str, Callable[[bytes, bytes], object]] = {
    **{table: partial(layout.unseal, table) for table in layout.INDEX_TABLES},
    layout.STREAMS: Block,
    layout.POSITIONS: position_blocks.unpack_block,
    layout.SESSIONS: layout.unpack_session_run,
    layout.GROUPS: layout.unpack_group,
    layout.MARKS: layout.unpack_mark,
    layout.SNAPSHOTS: layout.unpack_snapshot,
}


def dump(path: Path, write: Callable[[str], object], *, with_events: bool = False) -> int:
    """Pass the data in directory `path` to `write`, one line at a time, and return the number of `damage` lines.

    Raises `DataDirectoryInUseError`, `UnknownFormatError` or, where there is no data or it cannot be read to its end,
    `StorageFailedError`.
    """
    damage_count = 0

    def count_and_write(line: str) -> None:
        nonlocal damage_count
        damage_count += DAMAGE_FIELD in line
        write(line)

    try:
        run_isolated(partial(_dump, path, with_events=with_events), count_and_write)
    except DamagedError as error:
        write(_json_line(_damage(None, None, None, error)))
        raise StorageFailedError(f"{path} cannot be read to its end, as the last line shows: {error}") from error
    return damage_count


def _dump(path: Path, write: Callable[[str], object], *, with_events: bool) -> None:
    if not is_regular_file(path / SHARD / DATA_FILE):
        raise StorageFailedError(f"{path} holds no data of a node; name the directory given as its data directory")
    lock = DataDirectoryLock(path, create=False)
    try:
        with suppress(DamagedError):  # A `damage` line will report the corruption.
            check_database(path / SHARD)
        reader = open_offline(path / SHARD)
        try:
            for line in _lines(reader, with_events=with_events):
                write(_json_line(line))
        finally:
            reader.close()
    finally:
        lock.release()


def _json_line(line: Line) -> str:
    return json.dumps(line, ensure_ascii=False) + "\n"


def _lines(reader: LmdbReader, *, with_events: bool) -> Iterator[Line]:
    try:
        read_format(reader)
    except DamagedError as error:
        yield _damage(None, layout.NODE, "format", error)
    partitions = set(layout.logged_partitions(reader.tables()))
    try:
        partitions.update(
            layout.partition_of_key(key) for key, _ in reader.scan(layout.RAFT, b"", layout.CONTEXT_KEYS_END)
        )
    except DamagedError as error:
        yield _damage(None, layout.RAFT, None, error)
    try:
        partitions.difference_update(dropping.drop_markers(reader))
    except DamagedError as error:
        yield _damage(None, layout.NODE, None, error)
    for partition in sorted(partitions):
        yield from _ReplicaDump(reader, partition, with_events=with_events).lines()
        for table in layout.INDEX_TABLES:
            if table not in LATER_TABLES or table in reader.tables():
                yield from _index_damage(reader, partition, table)


class _ReplicaDump:
    """The dump of one replica. `_term` and `_digest` are the previous entry's; the digest is None after corruption."""

    def __init__(self, reader: LmdbReader, partition: int, *, with_events: bool) -> None:
        self._with_events = with_events
        self._reader = reader
        self._partition = partition
        self._table = layout.log_table(partition)
        self._term = 0
        self._digest: bytes | None = NO_DIGEST

    def lines(self) -> Iterator[Line]:
        last = 1  # If the last index is unreadable, read from the start up to the corruption.
        try:
            last = self._last_index()
            log_end(self._reader, self._partition)
        except DamagedError as error:
            yield self._damage(None, error)
        yield from self._state(last)
        yield from self._log(last)

    def _last_index(self) -> int:
        pair = self._reader.last(self._table)
        return layout.index_of_key(pair[0]) if pair else 0

    def _state(self, last: int) -> Iterator[Line]:
        key = layout.U16.pack(self._partition)
        try:
            value = self._reader.get(layout.RAFT, key)
            if value is None:
                raise DamagedError("the replica has a log and no state: its row is lost")
            state = layout.unpack_state(key, value)
        except DamagedError as error:
            yield _damage(self._partition, layout.RAFT, None, error)
            return
        yield {
            "partition": self._partition,
            "kind": "state",
            "term": state.term,
            "vote": state.vote,
            "applied": state.applied,
            "last": last,
        }
        if state.applied > last:
            yield _damage(self._partition, layout.RAFT, None, DamagedError("the applied mark lies beyond the log"))

    def _log(self, last: int) -> Iterator[Line]:
        index = 1
        while index <= last:
            try:
                for key, data in self._reader.scan(self._table, layout.U64.pack(index), layout.NUMBERS_END):
                    found = layout.index_of_key(key)
                    if found < index:
                        raise DamagedError(f"entry {found} follows entry {index - 1}")
                    if found != index and read_first_index(data, found) != index:
                        yield self._damage(index, DamagedError(f"entries {index} to {found - 1} are missing"))
                    yield from self._entry(found, data)
                    index = found + 1
                if index <= last:
                    raise DamagedError(f"entries {index} to {last} cannot be reached")
            except DamagedError as error:  # A page is corrupt, but later entries on other pages may still be readable.
                yield self._damage(index, error)
                index += 1

    def _entry(self, index: int, data: bytes) -> Iterator[Line]:
        try:
            entry = Entry.decode(reassemble(self._reader, self._partition, index, data))
            line = self._entry_line(entry)
            if entry.index != index:
                raise DamagedError(f"entry {entry.index} is stored in its place")
        except DamagedError as error:
            yield self._damage(index, error)
            return
        if self._digest not in (None, entry.previous_digest):
            yield self._damage(index, DamagedError("the entry does not name the digest of the one before"))
        if entry.term < self._term:
            yield self._damage(index, DamagedError(f"the entry's term {entry.term} is older than {self._term}"))
        self._term, self._digest = entry.term, entry.digest
        yield line

    def _entry_line(self, entry: Entry) -> Line:
        appends = _appends(entry, with_events=self._with_events) if entry.kind is EntryKind.RECORDS else ()
        marks = dict(_marks(entry)) if entry.kind is EntryKind.RECORDS else {}
        return {
            "partition": self._partition,
            "kind": "entry",
            "index": entry.index,
            "term": entry.term,
            "context": entry.context,
            "digest": entry.digest.hex(),
            "appends": list(appends),
            **({"marks": marks} if marks else {}),
            **({"first": entry.first_index, "horizon": entry.horizon} if entry.horizon else {}),
        }

    def _damage(self, index: int | None, error: DamagedError) -> Line:
        self._digest = None
        return _damage(self._partition, self._table, index, error)


def _appends(entry: Entry, *, with_events: bool) -> Iterator[Line]:
    event_offsets, has_holes = entry.event_offsets, entry.horizon or entry.is_split
    for record in iterate_body(entry.body):
        if record.kind != RecordKind.RUN:
            continue
        run = unpack_run(record.payload)
        events = unpack_events(record.events)
        ids = events.ids
        event_ranges = starts(run.counts, len(run.streams))
        for stream, version, (start, stop) in zip(run.streams, run.first_versions, event_ranges, strict=True):
            yield {
                "stream": stream,
                "version": version,
                "ids": [str(UUID(bytes=ids[at * ID_BYTES : (at + 1) * ID_BYTES])) for at in range(start, stop)],
                **({"position": entry.first_position + event_offsets[run.offset + start]} if has_holes else {}),
                **({"events": _events(events.slice(start, stop))} if with_events else {}),
            }


def _events(events: Events) -> list[Line]:
    metadatas = events.metadatas or [None] * events.event_count
    return [
        {"type": name, "data_base64": b64encode(data).decode(), "metadata_base64": b64encode(metadata or b"").decode()}
        for name, data, metadata in zip(events.types, events.datas, metadatas, strict=True)
    ]


def _marks(entry: Entry) -> Iterator[tuple[str, int]]:
    for record in iterate_body(entry.body):
        if record.kind == RecordKind.MARK:
            yield from unpack_marking(record.payload).marks.items()


def _index_damage(reader: LmdbReader, partition: int, table: str) -> Iterator[Line]:
    try:
        for key, value in reader.scan(table, *layout.partition_range(partition)):
            try:
                UNPACK[table](key, value)
            except DamagedError as error:
                yield _damage(partition, table, key.hex(), error)
    except DamagedError as error:
        yield _damage(partition, table, None, error)


def _damage(partition: int | None, table: str | None, where: int | str | None, error: DamagedError) -> Line:
    return {"partition": partition, "kind": "damage", "table": table, "where": where, "error": str(error)}
