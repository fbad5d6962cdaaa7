"""The usage of contexts at the nodes: counters, metrics, sums over nodes, and notes in the status."""

import msgpack
import pytest
from node_cores.cluster import events_named
from node_cores.keyed import Keyed
from raw_protocol.appends import AppendPart, AppendRequest
from raw_protocol.ranges import Subscriber, read_all

from rewind_cluster.protocol.client_messages import Code, CreateContext, DeleteContext, GetStatus
from rewind_cluster.protocol.ranges import Unsubscribe
from rewind_cluster.protocol.usage import sum_usage
from rewind_node.admin import routes
from rewind_node.admin.process import snapshot
from rewind_node.admin.prometheus import SnapshotCollector
from rewind_node.health import context_usage
from rewind_node.health.context_usage import node_usage

SIZE = 10_000


@pytest.fixture
def keyed(make_cluster):
    return Keyed(make_cluster(1, partitions=1))


def create(keyed, name):
    return keyed.admin.ask(keyed.host, CreateContext, name, False, keyed.admin.deadline_us)[0].number


def append(keyed, context, size=SIZE):
    client = keyed.admin
    client.session(1)
    sequence = client.sequences[1] = client.sequences[1] + 1
    request = AppendRequest(sequence, False, (AppendPart("s", -1, events_named(str(sequence).ljust(size))),))
    client.send_append(keyed.host, 1, [request], context=context, epoch=sequence)
    return client.answer(1, sequence)[0]


def scraped(host, name):
    """Return a metric by its labels' values, as the HTTP process serves it after a snapshot without the status."""
    state = routes.State()
    for with_status in (True, False):
        state.take(msgpack.unpackb(msgpack.packb(snapshot(host.state, with_status=with_status))))
    samples = (each for metric in SnapshotCollector(lambda: (state.snapshot, 0)).collect() for each in metric.samples)
    return {" ".join(each.labels.values()): each.value for each in samples if each.name == f"rewind_{name}"}


def summed(hosts, node_count=3):
    return sum_usage([node_usage(host.state, ["default"]) for host in hosts], node_count)["default"]


def test_each_way_of_reading_counts_once(keyed):
    client, host = keyed.admin, keyed.host
    host.state.stream_cache.events_min = 1
    append(keyed, 1, 1000)

    for _ in range(3):
        client.read("s")
    read_all(client, host, 1)
    Subscriber(client).subscribe(host, 1).follow(1)

    assert host.state.stream_cache.hits
    assert scraped(host, "context_reads_total") == {"default": 5, "(other)": 0}
    assert scraped(host, "context_read_bytes_total")["default"] == pytest.approx(5000, rel=0.1)
    assert scraped(host, "context_subscriptions")["default"] == 1
    client.send(host, Unsubscribe(1))
    keyed.cluster.turns(1)
    assert scraped(host, "context_subscriptions")["default"] == 0


def test_the_oldest_and_limited_contexts_are_labelled_and_the_series_of_the_others_never_jumps(keyed, monkeypatch):
    monkeypatch.setattr(context_usage, "LABELLED_OLDEST", 2)
    host, numbers = keyed.host, {name: create(keyed, name) for name in ("old", "next", "busy")}
    for name in ("old", "next", "busy", "busy"):
        host.state.replicas[1].finish_checkpoint()
        append(keyed, numbers[name])
    assert scraped(host, "context_appends_total") == {"default": 0, "old": 1, "(other)": 3}
    assert scraped(host, "context_bytes")["(other)"] == pytest.approx(3 * SIZE, rel=0.05)

    keyed.operate("context limit", name="busy", rate="5MB")
    append(keyed, numbers["busy"])
    assert scraped(host, "context_appends_total") == {"default": 0, "old": 1, "busy": 3, "(other)": 3}
    assert scraped(host, "context_limit_bytes_per_second")["busy"] == 5e6

    keyed.operate("context limit", name="busy", rate="none")
    append(keyed, numbers["busy"])
    assert scraped(host, "context_appends_total") == {"default": 0, "old": 1, "(other)": 4}

    Subscriber(keyed.admin).subscribe(host, 1, context=numbers["busy"]).follow(1)
    for name in ("busy", "old"):
        keyed.admin.ask(host, DeleteContext, name=name, number=numbers[name])
    keyed.cluster.until(lambda: not host.core.subscriptions)
    assert scraped(host, "context_appends_total") == {"default": 0, "next": 1, "(other)": 4}
    assert scraped(host, "context_subscriptions")["(other)"] == 0
    assert list(host.state.metrics.contexts) == [numbers["next"]]


def test_a_nearly_full_context_is_a_note_for_those_who_may_see_it_and_needs_no_attention(keyed):
    orders, host = create(keyed, "orders"), keyed.host
    users = keyed.admin, keyed.user("team", "append orders"), keyed.user("other", "read default")
    keyed.operate("context limit", name="orders", max_bytes="1MB")

    def notes_after(size):
        append(keyed, orders, size)
        keyed.cluster.turns(250)
        statuses = [user.ask(host, GetStatus)[0].status for user in users]
        assert "orders" not in str([each["attention"] for each in statuses])
        return [[note.split(":")[0] for note in each["notes"] if "orders" in note] for each in statuses]

    assert notes_after(890_000) == [[], [], []]
    assert notes_after(20_000) == [["context orders stores 91 % of its limit of 1 MB"]] * 2 + [[]]
    assert notes_after(100_000)[0] == ["context orders stores 101 % of its limit of 1 MB"]
    assert append(keyed, orders) == Code.STORAGE_FULL
    assert [key for key, count in scraped(host, "context_refusals_total").items() if count] == ["orders max_bytes"]


def test_an_unfinished_count_is_shown_as_incomplete(keyed):
    assert scraped(keyed.host, "uncounted_partitions") == {"": 0}

    keyed.host.state.replicas[1].index.sizes.uncounted = range(1, 2)

    row = summed([keyed.host], 1)
    assert (row["bytes_complete"], row["uncounted_partitions"], row["counters_complete"]) == (False, [1], True)
    assert scraped(keyed.host, "uncounted_partitions") == {"": 1}


def test_a_partition_counts_once_by_its_newest_leader_or_is_named_as_missing(make_cluster):
    cluster = make_cluster(3, partitions=1).start()
    cluster.client().append("s", events_named("a" * SIZE))
    cluster.turns(300)
    deposed = cluster.leader(1)
    others = [host for host in cluster.hosts if host is not deposed]
    scraped_bytes = sum(scraped(host, "context_bytes")["default"] for host in cluster.hosts)
    without = summed(others)

    deposed.paused = True
    cluster.client("later").append("s", events_named("b" * SIZE))

    assert scraped_bytes == pytest.approx(SIZE, rel=0.05)
    assert (without["bytes_complete"], without["missing_partitions"]) == (False, [1])
    assert (summed(others)["bytes_complete"], summed(others)["counters_complete"]) == (True, False)
    for hosts in (cluster.hosts, cluster.hosts[::-1]):
        assert (summed(hosts)["bytes"], summed(hosts)["appends"]) == (pytest.approx(2 * SIZE, rel=0.05), 2)


def test_a_node_that_still_knows_a_deleted_context_adds_nothing_to_its_namesake(keyed):
    append(keyed, number := create(keyed, "orders"))
    lagging = node_usage(keyed.host.state, ["orders"])
    keyed.admin.ask(keyed.host, DeleteContext, name="orders", number=number)
    create(keyed, "orders")

    row = sum_usage([node_usage(keyed.host.state, ["orders"]), lagging], 2)["orders"]

    assert (row["bytes"], row["appends"], row["counters_complete"]) == (0, 0, False)
