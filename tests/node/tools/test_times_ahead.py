"""The offline commands that refuse a time in the future, on a node whose timestamps are ahead of the clock."""

import time
from contextlib import closing

import pytest
from real_nodes.keyed_cluster import command

from rewind_cluster.bootstrap import BootstrapRecord
from rewind_cluster.clock import COUNTER_BITS
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_cluster.util.formatting import shown_time
from rewind_node.cli import execute
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.storage.log.prepared import BOOTSTRAP_RECORD_KEY
from rewind_node.storage.log.stored_clock import StoredClock

ID = "a" * 32
MONTH_US = 30 * 86_400 * 10**6


@pytest.mark.parametrize(("name", "flag"), [("check-stopped", "--until"), ("recover", "--snapshot-time")])
def test_the_node_s_own_time_is_not_in_the_future_and_a_later_one_is(tmp_path, name, flag):
    own_us = time.time_ns() // 1000 + MONTH_US
    with closing(DataDirectory.open(tmp_path)) as directory:
        record = BootstrapRecord(ID, 1, 1, (NodeInfo("1", "n1", "a:1", "a:2", "a:3"),))
        directory.store.put_node_value(BOOTSTRAP_RECORD_KEY, record.pack())
        StoredClock(directory.store).renew(own_us << COUNTER_BITS)
        directory.store.commit()

    later, own = (
        command(name, "--data-dir", tmp_path, "--cluster", ID, flag, shown_time(time_us), program=execute)
        for time_us in (own_us + MONTH_US, own_us)
    )

    assert (later.code, "is in the future" in later.err, own.code) == (2, True, 0)
