"""An eavesdropper's view of the wire, and a plaintext client that meets an encrypted port for a while."""

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
from real_nodes.keyed_cluster import KeyedCluster
from waiting import until

import rewind

pytestmark = pytest.mark.processes

TAP = 10  # how far a port's proxy is above it
NAME, DATA = "patient-4711", b"has a broken leg"


class TappedCluster(KeyedCluster):
    def _flags(self, node):
        seeds = ",".join(f"127.0.0.1:{each.port + TAP + 1}" for each in self.nodes)
        clients, peers = (f"127.0.0.1:{node.port + TAP + step}" for step in (0, 1))
        return [*super()._flags(node), "--advertise", clients, "--peer-advertise", peers, "--seeds", seeds]


async def tap(port, record, reader, writer):
    async def carry(source, target):
        with suppress(OSError):
            while data := await source.read(65536):
                record.extend(data)
                target.write(data)
        target.close()

    try:
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
            await asyncio.gather(carry(reader, far_writer), carry(far_reader, writer))
    finally:
        writer.close()


@pytest.mark.asyncio
@pytest.mark.parametrize("is_open", [True, False])
async def test_names_and_data_are_on_the_wire_only_where_ports_are_open(tmp_path, is_open):
    records = bytearray(), bytearray()  # of clients' ports, and of peers'
    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(TappedCluster(tmp_path))
        for node in cluster.nodes:
            for port, record in enumerate(records, node.port):
                server = await asyncio.start_server(partial(tap, port, record), "127.0.0.1", port + TAP)
                stack.callback(server.close)
        cluster.more = cluster.half_open if is_open else cluster.locked
        await cluster.restart(cluster.nodes)

        async with rewind.connect_async(f"127.0.0.1:{node.port + TAP}", credentials=cluster.key, timeout=60) as store:
            await store.append(NAME, rewind.NewEvent("Diagnosed", DATA))
            assert [event.data async for event in store.read(NAME)] == [DATA]
        cluster.kill_all()
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()})

    assert all(records)
    assert [secret in record for record in records for secret in (NAME.encode(), DATA)] == [is_open] * 4


def test_a_plain_client_that_has_met_an_encrypted_port_reaches_the_open_one_that_follows(tmp_path):
    with KeyedCluster(tmp_path, nodes=1) as cluster:
        cluster.more = cluster.half_open
        with rewind.connect(cluster.serve().url, timeout=60) as store:

            def gets_in():
                with suppress(rewind.AccessDenied):
                    return store.status()

            cluster.roll(cluster.locked)
            assert not gets_in()

            cluster.roll(cluster.half_open)
            until(gets_in, "the client is let in again")
