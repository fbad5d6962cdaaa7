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


def pages_backwards(caller, path, **query):
    pages = [caller.get(path, reverse=True, **query).json]
    while pages[-1]["more"] and len(pages) < 20:
        before = pages[-1].get("before") or pages[-1]["events"][-1]["version"]
        pages.append(caller.get(path, reverse=True, before=before, **query).json)
    return [[event["data"] for event in page["events"]] for page in pages]


@pytest.mark.parametrize(("limits", "query"), [({"page_bytes": 300}, {}), ({}, {"limit": 2})])
def test_a_cut_reverse_page_says_so_and_the_next_one_continues(make_caller, store, limits, query):
    caller = make_caller(**limits)
    for number, stream in enumerate("sasbssc"):
        store.append(stream, NewEvent("T", b"%d" % number))

    assert pages_backwards(caller, "/v1/read", stream="s", **query) == [[5, 4], [2, 0]]
    assert pages_backwards(caller, "/v1/read", stream="none", **query) == [[]]
    assert pages_backwards(caller, "/v1/read-all", **query) == [[6, 5], [4, 3], [2, 1], [0]]


def test_a_reverse_page_can_end_between_events_with_one_timestamp(caller, store):
    result = store.append("s", NewEvent("T", b"1"))

    def page_after(partition):
        return caller.get("/v1/read-all", reverse=True, limit=1, before=f"{result.timestamp}-{partition}").json

    assert page_after(9)["before"] == f"{result.timestamp}-9-{result.partition}"
    assert (len(page_after(9)["events"]), page_after(result.partition)["events"]) == (1, [])


def test_the_advice_for_a_truncated_stream_works_and_only_its_tombstone_is_marked(caller, store):
    store.append("x=True", [NewEvent("$other", b"1")] * 3)
    store.truncate_stream("x=True", 3)

    detail = caller.get("/v1/read", stream="x=True").json["detail"]
    events = caller.get("/v1/read", stream="x=True", after="start").json["events"]

    assert ("give after=start" in detail, "'x=True'" in detail) == (True, True)
    assert [event.get("is_tombstone") for event in events] == [None, True]
    assert [event.is_tombstone for event in store.read("x=True", after=None)] == [False, True]
