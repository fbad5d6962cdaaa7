"""Reads of a range of versions, and paging in both directions: in the library, and through the gateway."""

from itertools import product

import pytest

from rewind import EventsDeleted, InvalidArgument, NewEvent


def versions(store, **arguments):
    return [event.version for event in store.read("s", **arguments)]


def test_a_read_returns_the_versions_between_after_and_before(store):
    for count in (3, 1, 4):
        store.append("s", [NewEvent("T", b"1")] * count)

    for after, before, limit, step in product((0, 2, 8), (1, 3, 5, 7, 9, 99), (None, 2), (1, -1)):
        wanted = list(range(after + 1, min(before, 9)))[::step][:limit]
        assert versions(store, after=after, before=before, limit=limit, reverse=step < 0) == wanted


@pytest.mark.parametrize("reverse", [False, True])
def test_a_range_with_deleted_events_is_an_error_unless_what_is_left_is_asked_for(store, reverse):
    store.append("s", [NewEvent("T", b"1")] * 8)
    store.truncate_stream("s", 5)

    for before, left in ((3, []), (5, []), (6, [5])):
        assert versions(store, after=None, before=before, reverse=reverse) == left
        assert versions(store, after=4, before=before, reverse=reverse) == left
        with pytest.raises(EventsDeleted):
            versions(store, before=before, reverse=reverse)


@pytest.mark.parametrize("before", [0, -1, True, "3", 2**64])
def test_before_must_be_a_version(store, before):
    with pytest.raises(InvalidArgument, match="before"):
        store.read("s", reverse=True, before=before)
