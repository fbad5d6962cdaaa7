"""`rewind-node dev --memory` and `MemoryCluster`."""

import pytest
import zmq

from rewind_node.cli import execute
from rewind_node.testing import MemoryCluster


@pytest.mark.parametrize("flags", [["--nodes", "3"], ["--data-dir", "data"], ["--gateway"]])
def test_flags_that_it_would_ignore_are_refused(flags, capsys):
    assert execute(["dev", "--memory", *flags]) == 2
    assert "--memory" in capsys.readouterr().err


def test_the_command_ends_with_its_node(monkeypatch, capsys):
    monkeypatch.setattr("rewind_node.tools.local.dev_in_memory.MemoryCluster", lambda **_: cluster)
    cluster = MemoryCluster(partitions=1)
    cluster.close()

    assert execute(["dev", "--memory"]) == 1
    assert "its events are lost" in capsys.readouterr().err


def test_a_node_in_memory_sets_no_tcp_option_that_a_system_could_refuse(fresh_memory):
    options = (zmq.TCP_MAXRT, zmq.TCP_KEEPALIVE, zmq.TCP_KEEPALIVE_IDLE, zmq.TCP_KEEPALIVE_INTVL)

    with fresh_memory._turn_lock:
        assert [fresh_memory._transport._clients.get(option) for option in options] == [0, -1, -1, -1]
