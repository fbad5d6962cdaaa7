"""A recovery in which partition 0 has lost the deletion of a context, and the data partitions have not."""

import pytest

from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import CreateContext, DeleteContext, ListContexts
from rewind_node.storage.log.store import NodeStore


def ask(site, kind, *fields):
    leader, client = site.cluster.await_leader(CONTROL), site.client()
    client.hello(leader)
    return client.ask(leader, kind, *fields, client.deadline_us)[0]


@pytest.mark.parametrize("lost", ["nothing", "the deletion", "the creation too"])
@pytest.mark.parametrize("is_indexed", [False, True])
def test_the_context_stays_deleted_and_its_name_can_be_used_again(site, lost, is_indexed):
    n1, n2, n3 = site.hosts

    def end_of_partition_0():
        site.cluster.turns(300)
        n1.core.finish()
        return NodeStore(n1.engine).known_state(CONTROL), n1.state.control.raft.log.last_index

    ask(site, CreateContext, "kept", False)
    ends = {"the creation too": end_of_partition_0()}
    number = ask(site, CreateContext, "people", False).number
    ends["the deletion"] = end_of_partition_0()
    ask(site, DeleteContext, "people", number)
    site.cluster.until(lambda: n1.state.replicas[1].index.deletions.watermark(number).deleted_at)
    if not is_indexed:
        n1.crash()
    site.stop()
    if lost in ends:
        store, (state, last_index) = NodeStore(n1.engine), ends[lost]
        store.put_replica_state(CONTROL, state)
        store.truncate(CONTROL, last_index + 1)
        store.commit()

    site.recover(n1, lost=(n2.name, n3.name))
    site.start(n1)

    assert [row.name for row in ask(site, ListContexts).contexts] == ["default", "kept"]
    assert ask(site, CreateContext, "people", False).number == number + 1
    site.cluster.until(lambda: n1.state.replicas[2].index.deletions.watermark(number).deleted_at)
