"""Checkpoints and tokens from before a recovery, in every call that takes one, on both clients."""

from datetime import UTC, datetime
from typing import NamedTuple

import pytest
from client_lab.both_shells import AsyncioShell, BlockingShell
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.keyed_cluster import command

import rewind
from rewind import NewEvent
from rewind_node.cli import execute
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

STREAMS = [f"order-{number}" for number in range(6)]


class Recovered(NamedTuple):
    servers: str
    valid: str
    stale: str


@pytest.fixture(scope="module")
def recovered(tmp_path_factory):
    """Return a cluster with six events before the checkpoint limit and six beyond it, and a checkpoint after each."""
    with RealCluster(tmp_path_factory.mktemp("old"), nodes=1, partitions=2, port_base=free_port_base(1)) as cluster:
        checkpoints, times = [], []
        with rewind.connect(cluster.serve().url) as store:
            store.create_context("other")
            for kind in ("Early", "Late"):
                for stream in STREAMS:
                    store.append(stream, NewEvent(kind, b""))
                list(reader := store.read_all())
                checkpoints.append(reader.checkpoint)
                times.append(datetime.now(UTC).isoformat())
        cluster.stop()
        options = ["--cluster", checkpoints[0].partition("/")[0], "--snapshot-time", times[0]]
        assert command("recover", "--data-dir", cluster.nodes[0].directory, *options, program=execute).code == 0
        yield Recovered(cluster.serve().servers, *checkpoints)


@pytest.fixture(params=[BlockingShell, AsyncioShell])
def shell(request, recovered):
    opened = request.param([recovered.servers], timeout=WAIT_MAX_S)
    yield opened
    opened.close()


def first(shell, consumer, count):
    try:
        return shell.take(consumer, count)
    finally:
        shell.end(consumer)


def reset_group(shell, text):
    name = f"reset-{type(shell).__name__}"
    shell.call("reset_group", name, text)
    return shell.call("group_status", name).lag


def join_group(shell, text):
    (delivery,) = first(shell, shell.call("group", f"joined-{type(shell).__name__}", after=text), 1)
    return delivery.event.type


def types(events):
    return [event.type for event in events]


CALLS = {
    "read_all": (lambda shell, text: types(shell.rest(shell.call("read_all", after=text))), ["Late"] * 6),
    "ordered": (lambda shell, text: types(shell.rest(shell.call("read_all", after=text, ordered=True))), ["Late"] * 6),
    "subscribe": (lambda shell, text: types(first(shell, shell.call("subscribe", after=text), 6)), ["Late"] * 6),
    "group": (join_group, "Late"),
    "reset_group": (reset_group, 6),
    "read_all at_least": (lambda shell, text: len(shell.rest(shell.call("read_all", at_least=text))), 12),
    "read": (lambda shell, text: types(shell.rest(shell.call("read", "order-0", at_least=text))), ["Early", "Late"]),
    "version": (lambda shell, text: shell.call("version", "order-0", at_least=text), 2),
}


@pytest.mark.parametrize("name", CALLS)
def test_a_call_refuses_an_old_checkpoint_beyond_the_limit_and_accepts_one_within(shell, recovered, name):
    call, expected = CALLS[name]

    with pytest.raises(rewind.StaleCheckpoint) as refused:
        call(shell, recovered.stale)

    assert call(shell, recovered.valid) == expected
    new_id = shell.call("status")["cluster_id"]
    assert refused.value.checkpoint == f"{new_id}/{recovered.valid.partition('/')[2]}"
    assert str(refused.value).endswith(refused.value.checkpoint)


def test_a_reader_never_returns_a_stale_position_under_the_new_cluster_id(recovered):
    shell = AsyncioShell([recovered.servers], timeout=WAIT_MAX_S)
    reader = shell.call("read_all", after=recovered.stale)
    stream_reader = shell.call("read", "order-0", at_least=recovered.stale)

    for each in (reader, reader, stream_reader):
        with pytest.raises(rewind.StaleCheckpoint):
            shell.rest(each)

    with pytest.raises(rewind.InvalidArgument, match="does not know yet"):
        _ = reader.checkpoint
    with pytest.raises(rewind.InvalidArgument, match="does not know yet"):
        _ = stream_reader.token
    shell.close()


def test_a_checkpoint_of_another_cluster_or_context_is_invalid_and_not_stale(shell, recovered):
    old_id, _, positions = recovered.valid.split("/")

    for text in (f"{'f' * 32}/1/{positions}", f"{old_id}/2/{positions}"):
        with pytest.raises(rewind.InvalidArgument, match="is one of") as refused:
            shell.call("read_all", after=text)
        assert not isinstance(refused.value, rewind.StaleCheckpoint)
