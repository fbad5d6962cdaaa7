"""A simulated cluster with the steps of a disaster and of its recovery."""

import pytest

from rewind_cluster import feature_levels
from rewind_cluster.entry import Entry
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Code
from rewind_node.formation.preparation import find_damage, prepare_recovery
from rewind_node.health.readiness import reasons_not_ready
from rewind_node.health.status import status
from rewind_node.storage.log.prepared import Recovery, Restore, put_restore
from rewind_node.storage.log.store import NodeStore, ReplicaState


class Site:
    """The hosts of a cluster, which outlive it. `old_id` is the cluster that is recovered or restored next."""

    def __init__(self, cluster, named):
        self.cluster = cluster
        self.hosts = cluster.hosts
        self.old_id = cluster.hosts[0].state.cluster_id
        self._named = named
        self._clients = 0

    def client(self):
        """Return a client that has no session yet."""
        self._clients += 1
        return self.cluster.client(f"client-{self._clients}")

    def append(self, stream, *names):
        """Append one event per name, each in an entry of its own."""
        client = self.client()
        for name in names:
            assert client.append(stream, self._named(name))[0] == Code.OK

    def read(self, stream):
        return self.client().read(stream)

    def stream_in(self, partition):
        return next(name for number in range(999) if self.cluster.partition_of(name := f"s{number}") == partition)

    def isolate(self, host):
        """Cut a host off from all others, and wait until they have leaders without it."""
        for other in self.hosts:
            self.cluster.cut(host, other)
        partitions = range(self.cluster.partitions + 1)
        self.cluster.until(lambda: all(self.cluster.leader(each) not in (None, host) for each in partitions))

    def stop(self, *hosts):
        """Stop hosts cleanly, by default all, once the followers have caught up."""
        self.cluster.turns(500)
        for host in hosts or self.hosts:
            if host.node is not None:
                host.core.finish()
                host.crash()

    def recover(self, *hosts, verify=False, **options):
        for host in hosts or self.hosts:
            store = NodeStore(host.engine)
            prepare_recovery(store, self.old_id, Recovery(**options, damaged=find_damage(store) if verify else {}))

    def back_up(self):
        """Return the cluster's ancestors and its committed entries, by partition."""
        logs = {}
        for partition in range(self.cluster.partitions + 1):
            state = self.cluster.await_leader(partition).state
            stored = state.store.scan_entries(partition, 1, state.replicas[partition].raft.commit)
            logs[partition] = [Entry.decode(data) for data in stored]
        return state.bootstrap_record.ancestors, logs

    def restore(self, host, backup, *, only=None, until=None, finished=True):
        """Write a backup's logs to a stopped host. The node builds their indexes when it starts."""
        ancestors, logs = backup
        until = until or max(entries[-1].last_timestamp for entries in logs.values())
        store = NodeStore(host.engine)
        put_restore(store, self.old_id, Restore(len(logs) - 1, ancestors, until, finished))
        for partition in logs if only is None else {CONTROL, *only}:
            store.create_partition(partition)
            store.append_entries(partition, [entry for entry in logs[partition] if entry.timestamp <= until])
            store.put_replica_state(partition, ReplicaState(0, 0, 0, 0, b"", 0, b"", 0))
        store.commit()

    def start(self, *hosts):
        """Start hosts, by default all, as the only seeds and with the newest program."""
        hosts = hosts or self.hosts
        self.cluster.heal()
        self.cluster.seeds = tuple(host.peer_address for host in hosts)
        for host in hosts:
            host.level = feature_levels.PROGRAM
            host.start()

    def await_service(self):
        """Wait until every partition has a leader, and return the bootstrap record."""
        partitions = range(self.cluster.partitions + 1)
        self.cluster.until(lambda: all(self.cluster.leader(partition) for partition in partitions))
        return self.cluster.leader(CONTROL).state.bootstrap_record

    def await_well(self):
        """Wait until all replicas are in place and all is well, and return the bootstrap record."""
        bootstrap_record = self.await_service()
        for _ in range(240):
            reports = [status(host.state) for host in self.hosts if host.node is not None]
            if all(each["ready"] and each["well"] and not each["work"] for each in reports):
                return bootstrap_record
            self.cluster.turns(250)
        raise AssertionError([(each["reasons"], each["attention"], each["work"]) for each in reports])

    def reasons_to_wait(self, host):
        """Let every node answer, check that none has bootstrapped, and return the reasons of one."""
        self.cluster.turns(5000)
        assert {each.state.cluster_id for each in self.hosts if each.node is not None} <= {"", self.old_id}
        return "\n".join(reasons_not_ready(host.state))

    def exit_of(self, host, error):
        """Return the message with which a host exits; it is down afterwards."""
        with pytest.raises(error) as caught:
            self.cluster.turns(5000)
        host.crash()
        return caught.value.message
