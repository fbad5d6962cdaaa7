"""Preparation of a stopped node's store for a recovery. It writes the row `prepared`, and changes no log.

That row marks the logs as those from which a new cluster is to be bootstrapped (`rewind_node.storage.log.prepared`).
When the node starts, it describes them to the other seeds in a *log report*. It may then enter only the cluster that
was bootstrapped from a report with the same ID.
"""

from collections.abc import Callable

from msgspec.structs import replace

from rewind_cluster.clock import microseconds
from rewind_cluster.lineage import LogReport
from rewind_cluster.names import shown
from rewind_cluster.util.formatting import shown_time
from rewind_node.exits import ForeignClusterError, UsageError
from rewind_node.formation.log_report import held_partitions, read_log_report, verify_log
from rewind_node.storage.log.prepared import (
    Prepared,
    Recovery,
    delete_prepared,
    is_marked_as_standby,
    put_prepared,
    read_prepared,
    stored_ancestors,
    stored_bootstrap_record,
)
from rewind_node.storage.log.store import NodeStore

REPORT_ID_KEY = "report-id"  # `--undo` keeps this row, so that a node which is prepared again can still enter.
UNFINISHED_RESTORE = (
    "the restore into this data directory is not finished: run the same rewind-node restore again, which resumes it"
)


def source_cluster(store: NodeStore) -> str | None:
    """Return the ID of the cluster whose logs a store holds or is prepared for, None if there is none."""
    if prepared := read_prepared(store):
        return prepared.source_cluster
    bootstrap_record = stored_bootstrap_record(store)
    return bootstrap_record.cluster_id if bootstrap_record else None


def is_recovered_from(store: NodeStore, cluster_id: str) -> bool:
    """Return whether a store's cluster has replaced the given one in a recovery, directly or in an earlier step."""
    return any(each.recovered and each.cluster_id == cluster_id for each in stored_ancestors(store))


def find_damage(store: NodeStore, on_start: Callable[[int], None] = lambda _: None) -> dict[int, int]:
    """Read all logs, and return the last intact index of each damaged one. `on_start` is called with each partition."""
    damaged = {}
    for partition in held_partitions(store):
        on_start(partition)
        if (intact_index := verify_log(store, partition)) is not None:
            damaged[partition] = intact_index
    return damaged


def plan_recovery(store: NodeStore, cluster_id: str, recovery: Recovery) -> Prepared:
    """Return the row that `prepare_recovery` would write. Raises `ForeignClusterError` or `UsageError`."""
    before, bootstrap_record = read_prepared(store), stored_bootstrap_record(store)
    restore = before.restore if before else None
    source = restore or bootstrap_record
    if source is not None and source_cluster(store) != cluster_id:
        raise ForeignClusterError(
            f"the data directory belongs to cluster {source_cluster(store)}, not to {shown(cluster_id)}; nothing was "
            "changed: check --cluster and --data-dir"
        )
    if restore is not None and not restore.finished:
        raise UsageError(UNFINISHED_RESTORE)
    if source is not None and (highest := max(recovery.accept_loss, default=0)) > source.partitions:
        raise UsageError(f"--accept-loss: there is no partition {highest}; they go from 0 to {source.partitions}")
    if before is not None and before.recovery is not None:
        # Damage that an earlier `--verify` has found is still there.
        recovery = replace(recovery, damaged=before.recovery.damaged | recovery.damaged)
    return Prepared(cluster_id, restore, recovery)


def prepare_recovery(store: NodeStore, cluster_id: str, recovery: Recovery) -> None:
    """Prepare a store to recover a cluster, unless it has done so already. Raises as `plan_recovery` does."""
    if not is_recovered_from(store, cluster_id):
        put_prepared(store, plan_recovery(store, cluster_id, recovery))
        store.commit()


def report_at_start(store: NodeStore, nonce: bytes) -> LogReport | None:
    """Return the log report of a node that starts, None if it is not prepared. Raises `UsageError`.

    The random `nonce` of the first such start becomes the report's ID. A copy of the directory from before that start
    gets another ID, so it cannot enter the new cluster. Otherwise the copy could be a partition's sole first voter for
    a second time, and would elect itself.
    """
    prepared = read_prepared(store)
    if prepared is None:
        return None
    if prepared.restore is not None and not prepared.restore.finished:
        raise UsageError(UNFINISHED_RESTORE)
    if prepared.restore is not None and is_marked_as_standby(store):  # A reboot must not bootstrap a second cluster.
        raise UsageError(
            f"this data directory is a standby of cluster {prepared.source_cluster}, at "
            f"{shown_time(microseconds(prepared.restore.until))}. To take over, first finish its restore with --until: "
            'see "Switching to a standby" in the manual'
        )
    if (report_id := store.node_value(REPORT_ID_KEY)) is None:
        store.put_node_value(REPORT_ID_KEY, report_id := nonce)
        store.commit()
    return replace(read_log_report(store, prepared), report_id=report_id)


def undo_recovery(store: NodeStore) -> bool:
    """Revert `prepare_recovery`, and return whether there was anything to revert. A restore stays."""
    prepared = read_prepared(store)
    if prepared is None or prepared.recovery is None:
        return False
    if prepared.restore is None:
        delete_prepared(store)
    else:
        put_prepared(store, replace(prepared, recovery=None))
    store.commit()
    return True
