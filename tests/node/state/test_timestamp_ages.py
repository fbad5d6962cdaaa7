"""The ages that a node reports and acts on, after a clock was ahead."""

import pytest
from node_cores.operator import operate

from rewind_cluster.clock import COUNTER_BITS, microseconds
from rewind_cluster.protocol.client_messages import NoteBackup
from rewind_node.health.status import status
from rewind_node.state import timestamp_ages

SECOND_US = 10**6
LEAD_US = 30 * 86_400 * SECOND_US


@pytest.fixture
def host(make_cluster):
    """Return a node whose timestamps are ahead, and whose clock is right again."""
    cluster = make_cluster(3, partitions=1).start()
    for each in cluster.hosts:
        each.state.clock.observe((cluster.now_us + LEAD_US) << COUNTER_BITS)
    return cluster.await_leader(0)


def test_a_timestamp_ages_from_when_it_was_seen_and_the_notes_stay_few(monkeypatch):
    monkeypatch.setattr(timestamp_ages, "NOTES_MAX", 64)
    ages, first, seconds = timestamp_ages.TimestampAges(), LEAD_US << COUNTER_BITS, 2000
    for second in range(seconds):
        ages.observe(first + second, second * SECOND_US, second * SECOND_US)

    for second in range(seconds):
        age_s = ages.age_us(first + second, seconds * SECOND_US, seconds * SECOND_US) / SECOND_US
        assert 0.7 * (seconds - second) <= age_s <= seconds - second
    assert len(ages._notes) == 64


def test_a_node_s_duty_ages(host):
    operate(host.cluster, "node drain", node="n3")

    host.cluster.turns(3100)

    assert status(host.state)["nodes"][2]["duty_s"] >= 2


def test_the_backup_that_a_restore_inherits_ages(host):
    state = host.state
    state.last_backup.start_over(state.clock.latest, state.wall_us)

    assert state.last_backup.inherited_age_s(state.wall_us + 26 * 3600 * SECOND_US) == 26 * 3600


def test_a_restarted_node_does_not_claim_to_have_run_during_its_earlier_timestamps(host):
    host.cluster.turns(1100)
    earlier_us = microseconds(host.state.stored_clock.durable)
    host.crash()
    host.start()
    (client := host.cluster.client()).hello(host)

    assert client.ask(host, NoteBackup, 0)[0].running_since_us >= earlier_us > LEAD_US
