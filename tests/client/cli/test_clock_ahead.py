"""Commands and calls that take a time, in a cluster whose timestamps are ahead because a clock once was."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from real_nodes.keyed_cluster import command

import rewind
from rewind.cli import backup_work
from rewind.cli.deletions import limit_of
from rewind.deletion_status import Deletions
from rewind_cluster.clock import COUNTER_BITS
from rewind_node.cli import execute
from rewind_node.testing import MemoryCluster

EVENT = rewind.NewEvent("Opened", b'"ada@example.com"')
LEAD_US = 30 * 86_400 * 10**6


@pytest.fixture
def store():
    with MemoryCluster(partitions=1) as cluster:
        state = cluster._node.state
        state.clock.observe((state.wall_us + LEAD_US) << COUNTER_BITS)
        with rewind.connect(cluster.url) as store:
            store.append("account", EVENT)
            store.run = lambda *words: command("--servers", cluster.url, *words)
            yield store


def typed(**later):
    return (datetime.now(UTC) + timedelta(**later)).isoformat()


@pytest.mark.parametrize("days", [0, 1])
def test_an_erasure_is_not_gone_before_a_time_that_its_timestamp_is_ahead_of(store, days):
    clean = store.run("deletions", "--before", typed(days=days))
    store.erase("account", versions=rewind.ALL)

    done = store.run("deletions", "--before", typed(days=days))

    assert (clean.code, done.code, "ahead of this machine's clock" in done.err) == (0, 1, True)


def test_a_purge_waits_for_an_erasure_that_is_stamped_after_its_time(store, tmp_path, monkeypatch):
    def give_up(_store, _found, limit):
        raise rewind.Unavailable(f"waited: {limit > erased.time}")

    erased = store.erase("account", versions=rewind.ALL)
    monkeypatch.setattr(backup_work, "wait_until_gone", give_up)

    done = store.run("backup", "purge", tmp_path, "--before", typed())

    assert ("waited: True" in done.err, list(tmp_path.iterdir())) == (True, [])


@pytest.mark.parametrize(("lead_s", "ago_s", "limit_s"), [(0, 20, -20), (40, 20, 40), (40, 3600, -3539)])
def test_a_client_s_wrong_clock_extends_a_typed_time_by_a_minute_at_most(lead_s, ago_s, limit_s):
    now = datetime.now(UTC)
    as_of = now + timedelta(seconds=lead_s)

    limit = limit_of(now - timedelta(seconds=ago_s), Deletions(as_of, (), as_of))

    assert limit == now + timedelta(seconds=limit_s)


def test_an_unsettled_event_is_not_shown_as_new(store):
    assert store.run("group", "reset", "mailer", "--to", "start").code == 0

    shown, fields = store.run("group", "show", "mailer"), json.loads(store.run("--json", "group", "show", "mailer").out)

    assert "Opened  stamped in the future" in shown.out
    assert fields["states"][0]["oldest_unsettled"]["age_seconds"] is None


def test_a_subscription_starts_after_an_event_s_own_time(store):
    (first,) = store.read("account")

    with store.subscribe(after=first.time) as subscription:
        store.append("later", EVENT)

        assert next(event for event in subscription if event.id != first.id).stream == "later"


@pytest.mark.slow
def test_a_restore_to_a_time_by_the_wall_clock_is_refused_and_not_left_without_the_earlier_events(store, tmp_path):
    def restore(name, *words):
        return command("restore", repository, "--json", "--data-dir", tmp_path / name, *words, program=execute)

    (repository := tmp_path / "backups").mkdir()
    point, now = json.loads(store.run("--json", "backup", "run", repository).out)["until"], typed()

    refused, verified = restore("a", "--until", now), store.run("backup", "verify", repository, "--until", now)
    results = restore("a", "--until", point), restore("b", "--until", now, "--force")

    assert (refused.code, *("are ahead of this" in each.err for each in (refused, verified))) == (2, True, True)
    assert [json.loads(each.out)["events"] for each in results] == [1, 0]
