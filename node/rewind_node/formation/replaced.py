"""The mark of a data directory whose cluster was replaced in a switch or a split. `check-stopped` writes it.

A marked node does not start, so that a reboot cannot bring the old cluster back beside the new one. The mark is a row
of the store, and so moves with the data. It names its cluster, so that a recovery from these logs is not affected.
"""

from rewind_node.exits import RemovedNodeError
from rewind_node.storage.log.prepared import read_prepared, stored_bootstrap_record
from rewind_node.storage.log.store import NodeStore

REPLACED_KEY = "replaced"


def mark_replaced(store: NodeStore, cluster_id: str) -> None:
    """Keep this cluster's node from starting, or with "" let it start again."""
    store.put_node_value(REPLACED_KEY, cluster_id.encode())
    store.commit()


def is_replaced(store: NodeStore) -> bool:
    """Return whether a node would start as a member of a cluster that was replaced."""
    record = stored_bootstrap_record(store)
    is_marked = record is not None and store.node_value(REPLACED_KEY) == record.cluster_id.encode()
    return is_marked and read_prepared(store) is None


def check_not_replaced(store: NodeStore) -> None:
    """Raise `RemovedNodeError` if the directory is marked."""
    if is_replaced(store):
        raise RemovedNodeError(
            "this node's cluster was replaced by another, as `rewind-node check-stopped` has recorded, so it stays "
            'off and keeps its data. To run it again with --original, see "Going back" in the manual'
        )
