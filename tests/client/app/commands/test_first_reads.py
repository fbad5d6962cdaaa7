"""A command that will probably append nothing reads only once, linearizably."""

from contextlib import suppress

import pytest
from app_examples.domain import RefusedError, add, commands_on, count, refuse

from rewind import Match, Store, WrongExpectedVersion

BOTH, LEADER, LINEARIZABLE = ["leader", "linearizable"], ["leader"], ["linearizable"]


@pytest.fixture
def reads_of(monkeypatch):
    """Return a function that makes a call, and returns the consistency of each read that goes forwards."""
    reads = []

    def noting(read):
        def noted(*arguments, **options):
            reads.extend([] if options.get("reverse") else [options.get("consistency", "linearizable")])
            return read(*arguments, **options)

        return noted

    def reads_of(call, *arguments, **options):
        reads.clear()
        with suppress(RefusedError, WrongExpectedVersion):
            call(*arguments, **options)
        return [*reads]

    for name in "read", "read_all":
        monkeypatch.setattr(Store, name, noting(getattr(Store, name)))
    return reads_of


@pytest.mark.parametrize("is_query", [False, True])
def test_after_two_commands_without_events_one_read_is_enough_until_a_command_appends(store, reads_of, is_query):
    commands = commands_on(store)

    def execute(stream, decide):
        if is_query:
            return commands.execute_query(Match(types=["Added"]), stream, decide, prefix=stream)
        return commands.execute(stream, decide)

    decisions = [refuse, count, refuse, add(), refuse, add(), count, count]
    reads = [reads_of(execute, f"{{{number}}}", decide) for number, decide in enumerate(decisions)]

    assert reads == [BOTH, LEADER, BOTH, BOTH, LINEARIZABLE, LINEARIZABLE, LINEARIZABLE, LEADER]


@pytest.mark.parametrize(
    ("options", "reads"), [({"id": "a"}, LINEARIZABLE), ({"expected": 0}, LINEARIZABLE), ({"expected": 1}, LEADER)]
)
def test_a_repetition_or_an_outdated_version_that_the_cache_shows_reads_once(
    store, reads_of, monkeypatch, options, reads
):
    (commands := commands_on(store)).execute("s", count, id="a")
    monkeypatch.setattr("rewind.app.commands.entries.TRUSTED_S", 0)

    assert reads_of(commands.execute, "s", count, **options) == reads
