"""The commands that delete events, and `read`, `export` and `import` afterwards, against the real node."""

import json
import sys
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import click
import pytest
from waiting import until

import rewind
from rewind import NewEvent
from rewind.cli import deletions, program
from rewind.cli.transfer import missing_versions
from rewind.deletion_status import Deletions
from rewind.events import marks_imported_gap
from rewind_node.core import retention
from rewind_node.maintenance.pacing import BUSY_US
from rewind_node.testing import MemoryCluster


@pytest.fixture
def store():
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        store.url = cluster.url
        store.append("person", [NewEvent("Said", b"%d" % number) for number in (1, 2, 3)])
        yield store


@pytest.fixture
def run(store, capsys):
    """Return a function that runs the command, and returns its exit code, stdout and stderr."""
    return lambda *words: (program.run(["--servers", store.url, *words]), *capsys.readouterr())


def lines(output):
    return [json.loads(line) for line in output[1].splitlines()]


def test_erase_prints_its_tombstone_and_read_marks_the_erased_events(run):
    (result,) = lines(run("--json", "erase", "person", "3", "1", "--yes"))

    assert list(result) == ["operation", "stream", "versions", "version", "partition", "position", "time", "token"]
    assert (result["operation"], result["versions"], result["version"]) == ("erase", [1, 3], 4)
    assert [line.get("erased") for line in lines(run("--json", "read", "person"))] == [True, None, True, None]
    assert [line.get("is_tombstone") for line in lines(run("--json", "read", "person"))] == [None, None, None, True]


def test_erase_fields_needs_a_field_and_names_those_that_no_event_had(run, store):
    store.append("order", NewEvent("Placed", b'{"name":"Ada","cents":990}'))

    assert run("erase-fields", "order", "--all", "--yes")[0] == 2
    code, output, warning = run("erase-fields", "order", "1", "--field", "name", "--field", "nmae", "--yes")

    assert (code, output) == (0, "order has lost name in 1 event, nmae in 0 events; its tombstone is version 2\n")
    assert "no event had nmae" in warning
    assert next(store.read("order")).data == b'{"cents":990}'


def test_read_shows_what_a_truncation_has_left(run):
    assert run("truncate", "person", "--before", "3", "--expected", "3", "--yes")[:2] == (
        0,
        "person is truncated before version 3; its tombstone is version 4\n",
    )
    assert [line["version"] for line in lines(run("--json", "read", "person"))] == [3, 4]
    assert run("read", "person", "--after", "1")[0] == 1


def test_a_missing_stream_has_version_0(run):
    assert lines(run("--json", "delete", "nobody", "--yes")) == [
        {"operation": "delete", "stream": "nobody", "version": 0}
    ]


@pytest.mark.parametrize(
    "command",
    [
        "delete person",
        "truncate person --before 2",
        "erase person --all",
        "erase person --yes",
        "erase person 1 --all --yes",
        "context retention default --max-events 1",
        "context retention default --max-events 0 --yes",
        "context retention default --max-age 0s --yes",
        "context retention default --max-age soon --yes",
    ],
)
def test_nothing_is_deleted_without_confirmation_or_with_wrong_options(run, store, command):
    assert run(*command.split())[0] == 2
    assert (store.version("person"), store.contexts()[0].max_events, store.contexts()[0].max_age) == (3, None, None)


def test_retention_counts_what_would_expire_and_keeps_an_omitted_limit(run, monkeypatch):
    questions = []
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.setattr(click, "confirm", lambda question, **_: questions.append(question))

    run("context", "retention", "default", "--max-age", "30d")
    changed = run("context", "retention", "default", "--max-events", "1")
    run("context", "retention", "default", "--max-events", "never")

    assert [question.split()[2] for question in questions] == ["0", "2"]
    assert changed[1] == "default  partitioned, max age 30d, max 1 events per partition\n"
    (listed,) = lines(run("--json", "context", "list"))
    assert (listed["max_age_seconds"], listed["max_events"]) == (30 * 86_400, None)


@pytest.mark.parametrize("what", [(), ("person",), ("--prefix", "per")])
def test_an_export_warns_only_if_events_are_missing(run, store, what):
    complete = run("export", *what)
    store.truncate_stream("person", 3)

    truncated = run("export", *what)

    assert complete[2] == ""
    assert [line["type"] for line in lines(truncated)] == ["Said", "$truncated"]
    assert "would skip work" in truncated[2]


def test_a_deletion_without_a_tombstone_says_that_copies_may_hold_expired_events(run, store, monkeypatch):
    assert run("delete", "nobody", "--yes")[::2] == (0, "")
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    store.set_retention("default", max_age=timedelta(milliseconds=1))
    until(lambda: store.version("person") == 0)
    store.set_retention("default", max_age=None)

    results = [run("truncate", "person", "--before", "2", "--yes")]
    store.append("person", NewEvent("Said", b"1"))
    results += [run("erase", "person", version, "--yes") for version in ("3", "1")]

    assert [(code, "copies" in errors) for code, _, errors in results] == [(0, True), (1, True), (0, False)]
    assert "a tombstone was written" in run("delete", "nobody", "--expected", "0", "--yes")[2]


@pytest.mark.parametrize("words", ["delete", "erase --all"])
def test_a_mistyped_name_is_not_reported_as_deleted_where_events_have_expired(run, store, monkeypatch, words):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    store.set_retention("default", max_age=timedelta(milliseconds=1))
    until(lambda: store.version("person") == 0)
    store.set_retention("default", max_age=None)
    store.append("person", NewEvent("Said", b"1"))

    code, output, errors = run(*words.split(), "persno", "--yes")

    assert (code, output, "check the spelling" in errors) == (0, "persno does not exist\n", True)
    assert json.loads(run("--json", *words.split(), "presno", "--yes")[1])["version"] == 0
    assert "its tombstone is version 2" in run(*words.split(), "person", "--yes")[1]


@pytest.mark.slow
def test_an_export_warns_if_a_whole_stream_or_partition_has_expired(run, store, monkeypatch):
    monkeypatch.setattr(retention, "STEP_US", 300_000)
    store.set_retention("default", max_age=timedelta(days=1))
    assert run("export")[2] == ""
    store.set_retention("default", max_age=timedelta(milliseconds=1))
    until(lambda: store.version("person") == 0)

    for how in ((), ("--consistency", "any"), ("--until", datetime.now(UTC).isoformat())):
        for what in ((), ("person",), ("--prefix", "per")):
            code, output, errors = run("export", *what, *how)

            assert (code, output, errors.count("would skip work")) == (0, "", 1), (what, how)
            assert "commands on its copy need partial=True" in errors


@pytest.mark.slow
def test_the_copy_of_a_stream_whose_beginning_has_expired_is_partial(run, store, monkeypatch, tmp_path):
    monkeypatch.setattr(retention, "STEP_US", 100_000)
    monkeypatch.setattr(missing_versions, "RECENT_STREAMS_MAX", 1)
    old = store.with_context(store.create_context("old", ordered=True).name)
    for stream in ("cut", "whole", "cut", "whole"):
        old.append(stream, NewEvent("Said", b"1"))
    store.set_retention("old", max_age=None, max_events=3)
    until(lambda: len(list(old.read("cut", after=None))) == 1, "the first event has expired")

    for what in ((), ("cut",), ("--prefix", "c"), ("--consistency", "any")):
        (tmp_path / "copy").write_text(output := run("--context", "old", "export", *what)[1])

        assert output.count("$truncated") == 1
        assert run("import", str(tmp_path / "copy"))[0] == 0
        assert [marks_imported_gap(each) for each in store.read("cut")] == [False, True]


@pytest.mark.parametrize(
    ("command", "reason"), [("delete person", "1 was deleted"), ("erase person 2", "2 was erased")]
)
def test_an_import_does_not_bring_events_back(run, store, tmp_path, command, reason):
    file = tmp_path / "person.jsonl"
    file.write_text(run("export")[1] + '{"stream":"person","type":"Said","data":4}\n' * 3, "utf-8")
    run(*command.split(), "--yes")

    code, _, errors = run("import", str(file))

    assert (code, reason in errors, store.version("person")) == (1, True, 4)


def test_a_long_wait_for_deletions_does_not_keep_idle_nodes_throttled(monkeypatch):
    start, pauses = datetime.now(UTC), []
    monkeypatch.setattr(deletions, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    store = SimpleNamespace(deletions=lambda: Deletions(start + timedelta(seconds=sum(pauses)), (), start))

    deletions.wait_until_gone(store, store.deletions(), start + timedelta(minutes=10))

    assert len(pauses) * BUSY_US / 1e6 < 0.2 * sum(pauses)
    assert max(pauses) <= 5

    pauses.clear()
    found = deletions.wait_until_gone(store, store.deletions(), start + timedelta(minutes=10), 30)
    assert found.gone_before == start + timedelta(seconds=30)
