"""Bulk links: urgent messages do not queue behind large appends on a slow network."""

import pytest
from raw_protocol.appends import AppendPart, AppendRequest

from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.protocol.peer_messages import PEER_CODEC, RaftBatch
from rewind_cluster.util.traffic import Traffic
from rewind_node.network.frames import BULK_SUFFIX
from rewind_node.network.peers import BULK_BYTES, BULK_TIMEOUT_US

STREAM = "order-1"
APPEND_REPLY, REJECTED = 4, 6  # an envelope's kind, and the place of the field in it
SLOW_TURNS = 5000  # five times the shortest election timeout


class SlowLink:
    """A line on which a large message holds up whatever comes after it on its connection, until it is let go."""

    def __init__(self, cluster):
        self.sent = []  # (whether by a bulk link, bytes, message)
        self.held = {}  # by connection
        self.is_slow = False
        self._send = cluster.send_link
        cluster.send_link = self.send_link
        for host in cluster.hosts:  # The kernel keeps sending.
            host.state.peers.traffic = lambda _: Traffic(0, 0, cluster.now_us // 100, is_jammed=True)

    def send_link(self, host, address, frames):
        size = sum(map(len, frames))
        self.sent.append((address.endswith(BULK_SUFFIX), size, PEER_CODEC.decode(frames[0], 1 << 20)))
        if (host, address) in self.held:
            self.held[host, address].append(frames)
        elif self.is_slow and size > BULK_BYTES:
            self.held[host, address] = [frames]
        else:
            self._send(host, address, frames)

    def let_go(self, messages=None):
        """Let so many messages of each connection arrive, or all, and what is sent from then on as well."""
        for (host, address), held in list(self.held.items()):
            for frames in held[:messages]:
                self._send(host, address, frames)
            del held[:messages]
        if messages is None:
            self.is_slow = False
            self.held.clear()

    def largest(self, is_bulk):
        return max((size for bulk, size, _ in self.sent if bulk is is_bulk), default=0)

    def total(self):
        return sum(size for _, size, _ in self.sent)

    def refusals(self):
        """Return how many appends a follower refused because it lacks what comes before them."""
        batches = [message for _, _, message in self.sent if isinstance(message, RaftBatch)]
        replies = [envelope for batch in batches for envelope in batch.envelopes if envelope[0] == APPEND_REPLY]
        return sum(reply[REJECTED] for reply in replies)


@pytest.fixture
def line(cluster):
    return SlowLink(cluster)


@pytest.fixture
def client(cluster):
    client = cluster.client()
    client.session(cluster.partition_of(STREAM))
    return client


@pytest.fixture
def large(named):
    return named("x" * 3 * BULK_BYTES)


def elections(cluster):
    return sum(host.state.metrics.elections_started for host in cluster.hosts)


def last_index(host, partition):
    return host.state.replicas[partition].raft.log.last_index


def send(client, events, sequence=1):
    """Send an append and wait for nothing."""
    partition = client.cluster.partition_of(STREAM)
    leader = client.cluster.await_leader(partition)
    client.send_append(leader, partition, [AppendRequest(sequence, False, (AppendPart(STREAM, -1, events),))])
    return leader


def test_small_appends_need_no_bulk_link(cluster, client, named):
    for number in range(20):
        client.append(STREAM, named(f"{number}"))

    assert not any(BULK_SUFFIX in address for host in cluster.hosts for address in host.state.peers.dialled)


def test_what_is_large_passes_beside_what_is_urgent(client, line, large):
    assert client.append(STREAM, large)[0] == Code.OK

    assert line.largest(is_bulk=True) > 3 * BULK_BYTES
    assert line.largest(is_bulk=False) < BULK_BYTES


def test_an_append_that_takes_longer_than_an_election_timeout_deposes_nobody_and_is_sent_once(
    cluster, client, line, large
):
    client.append(STREAM, large)
    before = elections(cluster)
    line.sent.clear()
    line.is_slow = True

    send(client, large, sequence=2)
    cluster.turns(SLOW_TURNS)
    line.let_go()

    assert client.answer(cluster.partition_of(STREAM), 2)[0] == Code.OK
    assert elections(cluster) == before
    assert line.total() < 2 * 3 * BULK_BYTES * 1.2, "once to each follower"


def test_small_appends_after_a_large_one_never_overtake_each_other(cluster, client, line, large, named):
    client.append(STREAM, large)
    line.sent.clear()
    line.is_slow = True

    send(client, large, sequence=2)
    cluster.turns(10)
    send(client, named("after"), sequence=3)
    cluster.turns(10)
    line.let_go(1)
    cluster.turns(10)
    send(client, named("last"), sequence=4)
    cluster.turns(10)
    line.let_go()

    assert client.answer(cluster.partition_of(STREAM), 4)[0] == Code.OK
    assert line.refusals() == 0


def test_where_logs_meet_is_found_out_without_sending_what_is_large(cluster, client, line, large):
    partition = cluster.partition_of(STREAM)
    leader = cluster.await_leader(partition)
    late = next(host for host in cluster.hosts if host is not leader)
    cluster.until(lambda: last_index(late, partition) == last_index(leader, partition))
    late.crash()
    client.append(STREAM, large)
    line.sent.clear()
    line.is_slow = True

    late.start()
    cluster.turns(SLOW_TURNS)
    line.let_go()
    cluster.until(lambda: last_index(late, partition) == last_index(leader, partition))

    assert line.largest(is_bulk=False) < BULK_BYTES
    assert line.total() < 3 * BULK_BYTES * 1.5


def test_where_no_bulk_link_comes_up_the_other_one_has_to_do(cluster, client, line, large):
    cluster.lost_addresses.update(host.peer_address + BULK_SUFFIX for host in cluster.hosts)

    send(client, large)
    cluster.turns(BULK_TIMEOUT_US // 1000 + 500)

    assert client.answer(cluster.partition_of(STREAM), 1)[0] == Code.OK
    assert line.largest(is_bulk=False) > 3 * BULK_BYTES


def test_after_a_bulk_link_has_not_come_up_no_append_waits_for_the_next(cluster, client, large):
    cluster.lost_addresses.update(host.peer_address + BULK_SUFFIX for host in cluster.hosts)
    client.append(STREAM, large)
    cluster.turns(8000)
    began_us = cluster.now_us

    client.append(STREAM, large)

    assert cluster.now_us - began_us < BULK_TIMEOUT_US // 10


def test_what_was_on_its_way_when_a_bulk_link_dropped_is_sent_again_and_costs_no_election(cluster, client, line, large):
    client.append(STREAM, large)
    before = elections(cluster)
    line.is_slow = True
    send(client, large, sequence=2)
    cluster.turns(100)

    line.is_slow = False
    line.held.clear()
    cluster.lose(*(host.peer_address + BULK_SUFFIX for host in cluster.hosts))
    cluster.lost_addresses.clear()

    assert client.answer(cluster.partition_of(STREAM), 2)[0] == Code.OK
    assert elections(cluster) == before


def test_a_bulk_link_ends_with_the_link_beside_it(cluster, client, large):
    partition = cluster.partition_of(STREAM)
    client.append(STREAM, large)
    leader = cluster.await_leader(partition)
    gone = next(host for host in cluster.hosts if host is not leader)
    address = gone.peer_address + BULK_SUFFIX
    assert address in leader.state.peers.dialled

    gone.crash()
    cluster.turns(2)

    assert address not in leader.state.peers.dialled


def test_a_bulk_link_stays_while_its_address_is_wanted_and_no_longer(cluster, client, large):
    client.append(STREAM, large)
    peers = cluster.await_leader(cluster.partition_of(STREAM)).state.peers
    bulk = next(address for address in peers.dialled if address.endswith(BULK_SUFFIX))
    links = {address for address in peers.dialled if not address.endswith(BULK_SUFFIX)}

    peers.set_addresses(links)
    kept = bulk in peers.dialled
    peers.set_addresses(links - {bulk.removesuffix(BULK_SUFFIX)})

    assert (kept, bulk in peers.dialled) == (True, False)
