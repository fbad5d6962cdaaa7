"""The scrub, which finds corruption before a reader does, while replicas come and go."""

import pytest

from rewind_node.maintenance import scrub


def flip(host, table, key):
    """Flip one bit of a stored value, behind the node's back."""
    value = bytearray(host.engine.get(table, key))
    value[len(value) // 2] ^= 1
    host.engine.put(table, [(key, bytes(value))])
    host.engine.commit()


@pytest.fixture
def scrubbed(cluster, named, monkeypatch):
    """Return a function that fills two partitions and returns a host whose scrub is in progress in the first."""
    monkeypatch.setattr(scrub, "SLICE_BYTES", 1)  # an entry a slice

    def scrubbed(first, second):
        client = cluster.client()
        due = {1: first, 2: second}
        number = 0
        while any(due.values()):
            number += 1
            partition = cluster.partition_of(f"order-{number}")
            if due[partition]:
                due[partition] -= 1
                client.append(f"order-{number}", named(f"e{number}"), 0)
        cluster.turns(300)
        host = next(host for host in cluster.hosts if host not in (cluster.leader(1), cluster.leader(2)))
        host.core.scrub.progress, host.core.scrub.due_us = scrub.Progress(partition=1), 0
        cluster.turns(500)
        assert host.core.scrub.progress.partition == 1, "the walk along partition 1 goes on"
        return host

    return scrubbed


def test_the_scrub_position_of_a_removed_replica_is_not_reused(cluster, scrubbed):
    host = scrubbed(10, 40)
    other = host.state.replicas[2]

    leaving = host.state.touch(host.state.replicas[1])
    leaving.quarantine("a reader met damage")
    cluster.until(lambda: host.core.scrub.progress.ended_wall_us)

    assert host.state.replicas[2] is other, "it was never taken out"


@pytest.mark.slow
def test_a_replica_is_scrubbed_from_its_first_entry_after_another_was_removed_mid_scrub(cluster, scrubbed):
    host = scrubbed(40, 3)

    leaving = host.state.touch(host.state.replicas[1])
    leaving.quarantine("a reader met damage")
    flip(host, "log:2", (2).to_bytes(8))
    found = cluster.until(lambda: host.state.repairs.get(2))

    assert found.partition == 2


@pytest.mark.parametrize("end", ["stop", "crash"])
def test_a_pass_goes_on_after_a_restart_and_its_end_is_a_metric(cluster, scrubbed, monkeypatch, end):
    monkeypatch.setattr(scrub, "STORE_INTERVAL_US", 1 if end == "crash" else 1 << 40)
    host = scrubbed(30, 3)
    cluster.until(lambda: host.core.scrub.progress.entry > 20)
    if end == "stop":
        host.core.finish()
    host.crash()
    host.start()
    reached = []

    cluster.until(lambda: reached.append(host.core.scrub.progress) or host.state.metrics.scrub_ended_s)

    assert min(each.entry for each in reached if each.partition == 1) >= 19
    assert not host.state.repairs
    ended_s = host.state.metrics.scrub_ended_s
    assert ended_s == host.state.wall_us // 1_000_000
    cluster.turns(200)
    host.crash()
    host.start()
    assert host.state.metrics.scrub_ended_s == ended_s
    assert host.core.scrub.due_us > cluster.now_us + scrub.PAUSE_US // 2


def test_a_pass_ends_although_a_log_grows_faster_than_it_is_verified(cluster, scrubbed, named):
    host, client = scrubbed(10, 1), cluster.client("writer")
    stream = next(name for name in "abcdefgh" if cluster.partition_of(name) == 1)

    for _ in range(100):
        client.append(stream, named("e"))
        cluster.turns(20)

    assert host.state.metrics.scrub_ended_s


def test_a_pass_starts_over_if_its_stored_progress_is_corrupt(cluster, scrubbed):
    host = scrubbed(10, 1)
    host.core.finish()
    host.crash()
    flip(host, "node", scrub.PROGRESS_KEY.encode())

    host.start()

    assert host.core.scrub.progress == scrub.Progress()
    cluster.until(lambda: len(host.state.replicas) == 3)
