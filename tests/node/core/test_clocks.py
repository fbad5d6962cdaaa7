"""Timestamps of a whole cluster whose clocks differ, and how clock skew is reported."""

import pytest

from rewind_cluster.clock import CLIENT_STEP_MAX, CLOCK_AHEAD_MAX_US, CLOCK_MAX, COUNTER_BITS, HybridClock, microseconds
from rewind_cluster.protocol.client_messages import ANY_VERSION, GetVersion, ListStreams, Ping, Pong, ReadStream
from rewind_cluster.protocol.ranges import GetPosition, ReadAll, Subscribe
from rewind_node.health.status import status
from rewind_node.state.wall_clocks import AHEAD_MAX_US

DAY_US = 86_400_000_000
DEFAULT = 1  # the context


def timestamp_of(answer):
    """Return what an append's answer says that its last event was stamped with."""
    return answer[1][-1][2]


def stamped_ahead_us(cluster, answer):
    """Return how far ahead of the right time an append was stamped."""
    return microseconds(timestamp_of(answer)) - cluster.now_us


def lead(cluster, host, partition):
    """Have a host lead a partition."""
    raft = cluster.await_leader(partition).state.replicas[partition].raft
    if cluster.leader(partition) is not host:
        raft.transfer(host.state.replicas[partition].raft.replica, cluster.now_us)
    cluster.until(lambda: cluster.leader(partition) is host)


def clock_after_ping(cluster, host, clock):
    """Return a node's clock after a client has sent it this one."""
    client = cluster.client("pinger")
    client.hello(host)
    client.send(host, Ping(clock))
    return client.await_message(lambda message: isinstance(message, Pong))[0].clock


def test_a_node_that_is_behind_follows_a_client_up_to_a_minute_beyond_the_others_time(make_cluster):
    cluster = make_cluster(3)
    for host in cluster.hosts[:2]:
        host.wall_ahead_us = DAY_US
    behind = cluster.start().hosts[2]
    cause = (cluster.now_us + DAY_US + 30_000_000) << COUNTER_BITS

    assert clock_after_ping(cluster, behind, cause) == cause
    assert microseconds(clock_after_ping(cluster, behind, CLOCK_MAX)) == cluster.now_us + DAY_US + CLOCK_AHEAD_MAX_US


def test_a_node_follows_a_client_in_small_steps_after_the_wall_clocks_were_set_back(make_cluster, named):
    cluster = make_cluster(1, partitions=1)
    (host,) = cluster.hosts
    host.wall_ahead_us = DAY_US
    cluster.start().client().append("order-1", named("a"))
    host.wall_ahead_us = 0
    cluster.turns(200)
    cause = host.state.clock.latest + 1000

    assert clock_after_ping(cluster, host, cause) == cause
    assert clock_after_ping(cluster, host, CLOCK_MAX) == cause + CLIENT_STEP_MAX


def test_no_number_of_messages_lets_a_client_push_a_clock_beyond_a_minute(cluster):
    clocks = [clock_after_ping(cluster, host, CLOCK_MAX) for host in cluster.hosts * 20]

    assert microseconds(max(clocks)) == cluster.now_us + CLOCK_AHEAD_MAX_US


@pytest.mark.slow
def test_a_leader_that_is_a_day_ahead_stamps_events_with_the_others_time_and_is_named(cluster, named):
    ahead = cluster.hosts[1]
    lead(cluster, ahead, cluster.partition_of("order-1"))
    ahead.wall_ahead_us = DAY_US

    answer = cluster.client().append("order-1", named("a"))
    reported = cluster.until(
        lambda: [line for host in cluster.hosts for line in status(host.state)["attention"] if "clock" in line]
    )

    assert stamped_ahead_us(cluster, answer) <= AHEAD_MAX_US
    assert reported[0].startswith(f"the clock of node {ahead.name} is 86,400.0 s ahead")


def test_a_node_that_starts_a_day_ahead_skews_no_other_nodes_time(make_cluster, named):
    cluster = make_cluster(3)
    cluster.hosts[0].wall_ahead_us = DAY_US
    cluster.start()

    client = cluster.client()
    answers = [client.append(f"order-{number}", named("a")) for number in range(8)]

    assert max(stamped_ahead_us(cluster, answer) for answer in answers) <= AHEAD_MAX_US


def test_no_timestamp_repeats_after_all_nodes_start_with_clocks_set_back(make_cluster, named):
    cluster = make_cluster(3)
    for host in cluster.hosts:
        host.wall_ahead_us = DAY_US
    before = cluster.start().client().append("order-1", named("a"))
    for host in cluster.hosts:
        host.crash()
        host.wall_ahead_us = 0
        host.start()

    after = cluster.client("later").append("order-2", named("b"))

    assert timestamp_of(after) > timestamp_of(before)


def test_timestamps_far_ahead_of_all_clocks_are_a_warning_until_the_clocks_reach_them(make_cluster, named):
    cluster = make_cluster(1, partitions=1).start()
    (host,) = cluster.hosts

    def warnings_at(ahead_us):
        host.wall_ahead_us = ahead_us
        cluster.turns(1100)
        return host.state.warnings.get("clock", [])

    assert warnings_at(2 * DAY_US) == []
    cluster.client().append("order-1", named("a"))

    assert warnings_at(0)[0].startswith("event timestamps are 1 d ahead of its clock")
    assert 172_790 < host.state.metrics.timestamps_ahead < 172_800
    assert warnings_at(2 * DAY_US - CLOCK_AHEAD_MAX_US) == []  # a client can push them that far


def test_a_restarted_node_stamps_above_the_clock_of_its_last_write(cluster, named):
    host = cluster.hosts[0]
    heard = host.state.clock.latest + (DAY_US << 12)
    host.state.clock.observe(heard)
    cluster.client().append("order-1", named("a"))

    cluster.until(lambda: not host.state.store.engine.dirty)
    host.crash()
    host.start()

    assert host.state.clock.latest >= heard


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (ReadStream, ("order-1", 0, 10, 1000, False, True, 0)),
        (GetVersion, ("order-1", True, 0)),
        (ListStreams, ("", None, 10, True, 0)),
        (ReadAll, (None, 10, 1000, None, "", False, True, 0)),
        (GetPosition, (True, 0)),
    ],
)
def test_a_reply_carries_a_clock_that_is_not_before_its_events(cluster, named, kind, fields):
    partition = cluster.partition_of("order-1")
    appended = cluster.client().append("order-1", named("a"), ANY_VERSION)
    reader = cluster.client("reader")
    reader.hello(cluster.await_leader(partition))

    answer, _ = reader.ask(cluster.leader(partition), kind, partition, DEFAULT, *fields, reader.deadline_us)

    assert answer.clock >= timestamp_of(appended)


def test_a_push_carries_a_clock_that_is_not_before_its_events(cluster, named):
    partition = cluster.partition_of("order-1")
    appended = cluster.client().append("order-1", named("a"), ANY_VERSION)
    reader = cluster.client("reader")
    follower = next(host for host in cluster.hosts if host is not cluster.leader(partition))
    reader.hello(follower)

    reader.send(follower, Subscribe(1, partition, DEFAULT, 0, None, "", 100_000))
    pushed, _ = reader.await_message(lambda message: getattr(message, "through", 0) > 0)

    assert pushed.clock >= timestamp_of(appended)


@pytest.mark.parametrize(("reverse", "types"), [(False, None), (False, ["Other"]), (True, None), (True, ["Other"])])
def test_a_range_has_the_timestamp_of_the_last_event_that_it_covers(cluster, named, reverse, types):
    partition, client = cluster.partition_of("order-1"), cluster.client()
    oldest = timestamp_of(client.append("order-1", named("a", "b"))) - 1
    newest = timestamp_of(client.append("order-1", named("c", "d", "e")))

    def read(after):
        fields = (partition, DEFAULT, after, 10, 1000, types, "", reverse, True, 0, client.deadline_us)
        return client.ask(cluster.leader(partition), ReadAll, *fields)[0]

    assert read(None).last_timestamp == (oldest if reverse else newest)
    assert read(0 if reverse else 5).last_timestamp == 0


def test_a_subscription_reports_the_last_timestamp_of_filtered_events_once(cluster, named):
    partition, client = cluster.partition_of("order-1"), cluster.client()
    client.session(partition)
    client.send(cluster.leader(partition), Subscribe(1, partition, DEFAULT, 0, ["Other"], "", 100_000))

    appended = client.append("order-1", named("a", "b"))
    pushed, _ = client.await_message(lambda message: getattr(message, "through", 0) == 2)
    heartbeat, _ = client.await_message(lambda message: getattr(message, "after", 0) == 2)

    assert (pushed.last_timestamp, heartbeat.last_timestamp) == (timestamp_of(appended), 0)


def test_after_a_setback_a_client_brings_the_clocks_of_restarted_nodes_but_only_five_seconds_a_minute():
    clock, restart = HybridClock(3600_000_000 << COUNTER_BITS), 200_000 << COUNTER_BITS

    def step(wall_us):
        before = clock.latest
        clock.observe_client(before + restart, wall_us)
        return clock.latest - before

    assert [step(wall_us) for wall_us in range(27)] == [restart] * 25 + [CLIENT_STEP_MAX] * 2
    assert step(60_000_000) == restart
