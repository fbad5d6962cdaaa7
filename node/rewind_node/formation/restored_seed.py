"""The first start of a restored seed: what the inherited log of partition 0 says about the old cluster's key and nodes.

The cluster key is in no backup, but the log has the public keys that were written into each user's file. So it shows a
rotation once a file was written after the old secret was dropped, which is a rotation's last step.
"""

from collections.abc import Collection, Iterator
from typing import Any

import msgspec

from rewind_cluster.access.keys import fingerprint
from rewind_cluster.access.users import UserChange
from rewind_cluster.control_records import NodeState, StateChange, unpack_change, unpack_control
from rewind_cluster.entry import Entry
from rewind_cluster.lineage import LogReport
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.records import RecordKind
from rewind_cluster.wire import convert
from rewind_node.exits import UsageError
from rewind_node.storage.log.prepared import put_old_nodes, read_old_nodes
from rewind_node.storage.log.store import NodeStore


def check_not_retired(store: NodeStore, report: LogReport, public_keys: Collection[str]) -> None:
    """Raise `UsageError` if users' files once had one of a key file's keys, and the newest file has it no more."""
    changes = (unpack_change(*record) for record in _records(store, report, 1))
    files = {key.file.key: key.file for each in changes if isinstance(each, UserChange) for key in each.user.keys}
    history = [set(file.cluster_keys) for file in files.values()]  # in the order in which they were written
    if history and (retired := set(public_keys) & set.union(*history) - history[-1]):
        raise UsageError(
            f"the key file has a secret that the restored cluster has rotated out ({fingerprint(min(retired))}), and "
            "that would be an administrator's again. Give all nodes the current cluster.key. If that is lost, make a "
            "new one with `rewind-node key`, and renew the users"
        )


def update_old_nodes(store: NodeStore, report: LogReport) -> None:
    """Apply the log's records about nodes to the row that the restore has written. Repeating this changes nothing."""
    if (old := read_old_nodes(store, report.source_cluster)) is None:
        return
    addresses = dict(old.addresses)
    for kind, payload in _records(store, report, old.fork_index + 1):
        if kind == RecordKind.NODE:
            node = convert(payload[0], NodeInfo)
            addresses[node.id] = node.address
        elif isinstance(change := unpack_change(kind, payload), StateChange) and change.state is NodeState.REMOVED:
            addresses.pop(change.node, None)
    put_old_nodes(store, msgspec.structs.replace(old, addresses=addresses))


def _records(store: NodeStore, report: LogReport, first_index: int) -> Iterator[tuple[int, Any]]:
    """Yield the records of partition 0 from an index on, as far as the log is intact."""
    last_index = next((log.index for log in report.logs if log.partition == CONTROL), 0)
    for data in store.scan_entries(CONTROL, first_index, last_index) if first_index <= last_index else ():
        yield from unpack_control(Entry.decode(data))
