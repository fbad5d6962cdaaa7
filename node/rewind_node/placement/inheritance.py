"""Inheritance of logs: the replicas that a node has in a cluster that is bootstrapped over existing logs.

After `recover` or `restore`, a directory is *prepared*, and its *log report* says where each of its logs ends. From all
reports, the bootstrap chooses each partition's *best log*, and records the choice as the cluster's *lineage* (see
`rewind_node.formation.lineage`). Nodes with the best log become the partition's first voters; others may
become learners.

Logs and indexes stay. Everything that tied them to the old cluster is replaced: replica ID, membership, term and vote.
All of that happens in the commit that stores the bootstrap record, so a directory is in one cluster at any time.
"""

from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.lineage import LogEnd, LogReport
from rewind_cluster.names import CONTROL
from rewind_cluster.raft.membership import Membership
from rewind_node.formation.clone_detection import COPY_KEY
from rewind_node.formation.preparation import REPORT_ID_KEY
from rewind_node.placement.replica_lifecycle import SLICE_BYTES, forget_ids, record_id
from rewind_node.storage.base import layout
from rewind_node.storage.log.prepared import delete_prepared
from rewind_node.storage.log.store import NodeStore, ReplicaState


def inherit_logs(store: NodeStore, bootstrap_record: BootstrapRecord, node_id: str, report: LogReport | None) -> None:
    """Create the replicas that a bootstrap record with a lineage assigns to a node; the caller commits.

    `report` is None unless this directory is prepared. Of a data partition's log that the new cluster cannot use, only
    the first slice is deleted here.
    """
    assert bootstrap_record.lineage is not None
    logs = {log.partition: log for log in report.logs} if report else {}
    # A corrupt key in the table of replica states could otherwise hide the states that are written below.
    store.repair_states()
    for partition in sorted({*range(bootstrap_record.partitions + 1), *logs}):
        forget_ids(store, partition)
        membership = (
            bootstrap_record.placement(partition) if partition <= bootstrap_record.partitions else Membership({})
        )
        replica = next((replica for replica, member in membership.members.items() if member.node == node_id), None)
        log = logs.get(partition)
        if replica is None:
            if log is not None:
                _drop(store, partition, whole=partition == CONTROL)
            continue
        applied = 0
        # A learner of partition 0 starts empty: the map is replayed from the applied entries, which must be those of
        # the best log.
        if log is None or (partition == CONTROL and replica not in membership.voters):
            _create_empty(store, partition)
        else:
            applied = _keep(store, log)
        record_id(store, partition, replica)
        term = bootstrap_record.first_term(partition)
        store.put_replica_state(partition, ReplicaState(replica, term, applied=applied, membership=membership.pack()))
    delete_prepared(store)
    store.engine.delete(layout.NODE, [REPORT_ID_KEY.encode(), COPY_KEY.encode()])


def _keep(store: NodeStore, log: LogEnd) -> int:
    """Keep a log as far as it was reported, and return the index up to which its indexes are valid."""
    if not log.damaged:
        return store.known_state(log.partition).applied
    store.drop_rows_from(log.partition, log.index + 1)
    return 0


def _create_empty(store: NodeStore, partition: int) -> None:
    if layout.log_table(partition) in store.engine.tables():
        _drop(store, partition, whole=True)
    store.create_partition(partition)


def _drop(store: NodeStore, partition: int, *, whole: bool) -> None:
    """Delete a replica: all of it if `whole`, else only the first slice, which marks it as being deleted."""
    with store.engine.cache.blocking():  # No turn runs meanwhile, so a wait for the disk would never end.
        while not store.drop_partition(partition, SLICE_BYTES) and whole:
            pass
