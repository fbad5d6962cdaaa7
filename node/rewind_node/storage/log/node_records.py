"""Records in the table `node` that a node can do without: a corrupt one counts as missing."""

from contextlib import suppress

from rewind_cluster.errors import DamagedError, ProtocolError
from rewind_cluster.lineage import decode
from rewind_cluster.wire import ENCODER
from rewind_node.storage.base.layout import CONTEXT_KEYS_END, NODE, has_valid_checksum
from rewind_node.storage.log.store import NodeStore


def read_record[T](store: NodeStore, key: str, kind: type[T], *, if_corrupt: T | None = None) -> T | None:
    """Return the record under a key, or None if there is none."""
    try:
        packed = store.node_value(key)
        return None if packed is None else decode(f"the row {key}", packed, kind)
    except DamagedError, ProtocolError:
        return if_corrupt


def read_records[T](store: NodeStore, prefix: str, kind: type[T]) -> list[T]:
    """Return the records whose keys begin with `prefix`."""
    records = (read_record(store, key.decode(errors="replace"), kind) for key in _keys(store, prefix))
    return [record for record in records if record is not None]


def may_hide_rows(store: NodeStore) -> bool:
    """Return whether a row that looks missing may only have a corrupt key. The checksums cover the keys."""
    with suppress(DamagedError):
        return not all(has_valid_checksum(key, value) for key, value in store.engine.scan(NODE, b"", CONTEXT_KEYS_END))
    return True


def put_record(store: NodeStore, key: str, record: object) -> None:
    """Write a record; the caller commits."""
    store.put_node_value(key, ENCODER.encode(record))


def delete_records(store: NodeStore, prefix: str) -> None:
    """Delete the records whose keys begin with `prefix`; the caller commits."""
    if keys := _keys(store, prefix):
        store.engine.delete(NODE, keys)


def _keys(store: NodeStore, prefix: str) -> list[bytes]:
    start = prefix.encode()
    with suppress(DamagedError):
        return [key for key, _ in store.engine.scan(NODE, start, start + b"\xff")]
    return []
