"""Options and directories with which SQL and the export could give a partial answer, or cost a user's files."""

import pytest

from rewind import EventsDeleted, NewEvent
from rewind.arrow import EventTable


@pytest.mark.parametrize("options", [("--types", "A, B"), ("--types", "A", "--types", "B")])
def test_all_types_count_however_they_are_listed(store, query, options):
    store.append("s", [NewEvent(name, b"{}") for name in "ABC"])

    assert query("select type from events order by type", *options) == [{"type": "A"}, {"type": "B"}]


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--prefix", "a", "--prefix", "b"), "--prefix only once"),
        (("--after", "2025-03-02", "--until", "2025-03-01"), "must be before --until"),
        (("--after", "2025-03-01", "--until", "2025-03-01"), "must be before --until"),
    ],
)
def test_options_that_would_hide_events_are_wrong_usage(run, options, text):
    code, _, errors = run("sql", "from events", *options)

    assert (code, text in errors) == (2, True)


def test_an_export_does_not_empty_a_directory_of_the_user(run, tmp_path):
    notes = tmp_path / "_tmp" / "notes.txt"
    notes.parent.mkdir()
    notes.touch()

    for _ in range(2):
        code, _, errors = run("export", "--parquet", tmp_path)
        assert (code, "_tmp" in errors, notes.exists()) == (1, True, True)


def test_the_expiry_of_exported_events_during_a_rewrite_does_not_condemn_the_copy(run, store, tmp_path, monkeypatch):
    def expired(*_):
        raise EventsDeleted("the events have expired")

    store.append("s", NewEvent("Said", b"{}"))
    run("export", "--parquet", tmp_path)
    store.erase("s", [1])

    with monkeypatch.context() as patch:
        patch.setattr(EventTable, "_events_of", expired)
        code, _, errors = run("export", "--parquet", tmp_path)

    assert (code, "export again" in errors, "a new directory" in errors) == (1, True, False)
    assert "files rewritten: 1" in run("export", "--parquet", tmp_path)[1]
