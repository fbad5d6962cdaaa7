"""Attempts, their waits and their limits, on a disk whose time the test advances.

`cache.attempt(owner, action, ...)` runs an action that reads. If the cache *predicts* that a page is missing, it
*requests* the page and returns `WAITING`. The *owner*, any hashable name for the work, then waits until a `poll` finds
the page, and attempts again. A read of a missing page that was not predicted *blocks*, which is a major page *fault*.

Each request in flight takes a *slot*. Predictions are made only for `GATE_S` after a fault or a missing page, and are
*suspended* if no requested page comes for `REQUEST_TIMEOUT_S`.
"""

from collections import deque
from typing import NamedTuple

import pytest

from rewind_node.storage.base import page_cache
from rewind_node.storage.base.errors import NotCachedError
from rewind_node.storage.base.page_cache import WAITING, PageCache, Pages
from rewind_node.storage.engine.memory_engine import MemoryEngine
from rewind_node.storage.log.store import NodeStore

READ_S, TURN_S = 0.01, 0.001
SPACING = 1000  # between the pages of two rows, so that no request brings both


class Finished(NamedTuple):
    result: object
    longest_s: float  # the duration of the longest attempt, which is 0 unless one has blocked


class Disk(Pages):
    """A disk with a page for each row, none of them cached at first, and its `cache`.

    Row `n` is on page `n * SPACING`. A page comes `READ_S` after its request, but the cache learns of that only in
    `turn`. Time passes only in `turn`, in a `get` that blocks, and where a test adds to `time`.
    """

    def __init__(self):
        self.time = 1.0
        self.faults = 0  # the calls of `get` that have blocked
        self.requested = []  # the ranges of pages, in the order of their requests
        self.arrivals = {}  # By page, the time from which it is cached. Remove a page to evict it.
        self._other_faults = 0
        self.cache = PageCache(self)
        self.cache.enable()
        self._other_faults += 1  # The cache predicts only after it has seen the count of faults rise.

    def now(self):
        return self.time

    def major_faults(self):
        return self.faults + self._other_faults

    def missing(self, _table, key, *_):
        return key, [] if self.is_cached(int(key) * SPACING) else [int(key) * SPACING]

    def is_cached(self, page):
        return self.arrivals.get(page, float("inf")) <= self.time

    def request(self, pages):
        self.requested.append(pages)
        self.arrivals.setdefault(pages.start, self.time + READ_S)

    def get(self, row):
        """Return a row, which is its own number. As an engine does, it asks the cache, and blocks if that lets it."""
        if self.time >= self.cache.check_at:
            self.cache.check("t", b"%d" % row)
        if not Disk.is_cached(self, row * SPACING):  # A test may replace `self.is_cached`, to mislead the cache.
            self.time += READ_S
            self.faults += 1
            self.arrivals[row * SPACING] = 0
        return row

    def get_all(self, rows):
        return [self.get(row) for row in rows]

    def turn(self):
        """Let a turn of the loop pass, and return the owners whose waits have ended."""
        self.time += TURN_S
        return self.cache.poll()

    def finish(self, action, *arguments, between=lambda: None):
        """Repeat an attempt of "owner" until it succeeds, with a turn and a call of `between` after each wait."""
        longest = 0
        for _ in range(20_000):
            began, result = self.time, self.cache.attempt("owner", action, *arguments)
            longest = max(longest, self.time - began)
            if result is not WAITING:
                return Finished(result, longest)
            self.turn()
            between()
        raise AssertionError("it never ends")


@pytest.fixture
def disk():
    return Disk()


def test_an_attempt_waits_for_its_page_without_a_fault(disk):
    assert disk.cache.attempt("owner", disk.get, 7) is WAITING
    assert disk.cache.attempt("owner", pytest.fail) is WAITING, "the action of an owner that waits is not run"
    assert not disk.turn()

    disk.time += READ_S

    assert disk.turn()
    assert disk.cache.attempt("owner", disk.get, 7) == 7
    assert disk.faults == 0
    assert not disk.cache.waits


def test_a_request_whose_page_was_evicted_before_a_poll_is_repeated_long_before_its_timeout(disk):
    began = disk.time
    disk.cache.attempt("owner", disk.get, 7)
    disk.arrivals.clear()

    assert disk.finish(disk.get, 7) == Finished(result=7, longest_s=0)
    assert disk.time - began < 2 * page_cache.REPEAT_S + 2 * READ_S
    assert len(disk.requested) == 2
    assert disk.cache.predicts


def test_attempts_block_in_a_blocking_section_even_if_their_owner_waits(disk):
    disk.cache.attempt("owner", disk.get, 7)

    with disk.cache.blocking():
        assert disk.cache.attempt("owner", disk.get, 7) == 7

    assert disk.cache.attempt("other", disk.get, 8) is WAITING


def test_nothing_is_predicted_long_after_the_last_miss_until_a_lookup_has_blocked(disk):
    disk.finish(disk.get, 1)
    disk.time += page_cache.GATE_S

    assert disk.cache.attempt("owner", disk.get_all, [2, 3]) is WAITING
    assert disk.faults == 1, "row 2 has blocked"
    assert disk.requested[1:] == [range(3 * SPACING, 3 * SPACING + 1)], "row 3 was predicted"


def test_look_ahead_overlaps_reads(disk):
    began = disk.time

    disk.finish(disk.cache.read_each, disk.get, deque(range(128)))

    assert disk.time - began < 3 * READ_S


def awaiting(disk, rows, outcomes):
    """Return an action that reads rows and awaits them after a miss. It adds what `await_rows` returns to a list."""

    def read():
        try:
            return disk.get_all(rows)
        except NotCachedError:
            outcomes.append(disk.cache.await_rows(("t", b"%d" % row, 1, False) for row in rows))
            raise

    return read


def test_awaited_rows_are_fetched_within_the_slots_and_without_further_attempts(disk):
    read = awaiting(disk, range(200), outcomes := [])

    disk.cache.attempt("owner", read)
    assert len(disk.requested) == page_cache.AHEAD_SLOTS

    assert disk.finish(read).result == list(range(200))
    assert outcomes == [True], "only the first attempt has missed a page"
    assert disk.faults == 0


def test_a_wait_for_rows_that_are_evicted_again_and_again_ends_and_is_not_renewed(disk):
    disk.missing = lambda _, key, *__: (key, [len(disk.requested) * SPACING])
    read, began = awaiting(disk, [1], outcomes := []), disk.time

    while len(outcomes) < 2:
        disk.cache.attempt("owner", read)
        disk.turn()
        assert disk.time - began < page_cache.AWAIT_ROWS_S + 2 * READ_S

    assert outcomes == [True, False]


def test_a_wait_for_rows_ends_although_a_request_is_still_in_flight(disk):
    disk.arrivals[2 * SPACING] = float("inf")
    disk.cache.attempt("owner", awaiting(disk, [1, 2], []))

    disk.time += page_cache.AWAIT_ROWS_S

    assert disk.turn() == ["owner"]


def test_rows_are_not_awaited_while_slots_are_short(disk):
    for row in range(1, page_cache.FIRST_SLOTS):
        disk.cache.attempt(row, disk.get, row)

    disk.cache.attempt("owner", awaiting(disk, [500, 501], outcomes := []))

    assert outcomes == [False]


def test_a_suspension_ends_the_waits_for_rows(disk):
    disk.request = lambda _: None
    disk.cache.attempt("first", disk.get, 1)
    disk.time += page_cache.REQUEST_TIMEOUT_S
    disk.cache.attempt("recent", awaiting(disk, [2, 3], []))

    assert disk.turn() == ["first", "recent"]
    assert not disk.cache.predicts


def test_awaited_rows_leave_their_slots_to_the_owners_that_have_waited_for_one(disk):
    disk.cache.attempt("owner", awaiting(disk, range(1000, 1200), []))
    for row in range(300):
        disk.cache.attempt(row, disk.get, row)
    disk.time += READ_S

    woken = [row for row in disk.turn() if row != "owner"]
    for row in woken:
        disk.cache.attempt(row, disk.get, row)

    assert len(woken) > page_cache.FIRST_SLOTS
    assert [row for row in woken if row * SPACING not in disk.arrivals] == []


def test_requests_in_flight_are_limited_and_appends_find_room(disk):
    for row in range(1000):
        disk.cache.attempt(row, disk.get, row)
    assert len(disk.requested) == page_cache.FIRST_SLOTS

    disk.cache.attempt("append", disk.get, 1000, urgent=True)

    assert len(disk.requested) == page_cache.FIRST_SLOTS + 1


def test_urgent_look_ahead_leaves_room_for_a_read(disk):
    disk.cache.attempt("append", disk.cache.read_each, disk.get, deque(range(1000)), urgent=True)

    disk.cache.attempt("read", disk.get, 5000)

    assert disk.requested[-1].start == 5000 * SPACING


def test_owners_that_wait_for_a_slot_are_served_in_order(disk):
    waiting, served = list(range(300)), []
    for _ in range(100):
        served += [row for row in waiting if disk.cache.attempt(row, disk.get, row) is not WAITING]
        waiting = [row for row in waiting if row not in served]
        disk.turn()

    assert served == list(range(300))
    assert disk.faults == 0


def test_work_ends_although_each_page_is_evicted_as_soon_as_it_has_come(disk):
    def evict():
        if not disk.cache.waits:
            disk.arrivals.clear()

    assert disk.finish(disk.get_all, range(20), between=evict).result == list(range(20))


def test_work_that_keeps_its_progress_never_blocks_although_its_root_page_is_evicted_again_and_again(disk):
    def evict():
        if not disk.cache.waits and len(disk.requested) % 3 == 0:
            disk.arrivals.pop(0, None)

    finished = disk.finish(
        disk.cache.read_each, lambda row: disk.get_all([0, row]), deque(range(1, 2000)), between=evict
    )

    assert finished.longest_s == 0
    assert disk.requested.count(range(1)) > page_cache.STALLS_MAX, "the root was evicted often enough to stall it"


@pytest.mark.parametrize(
    ("method", "fault"),
    [
        ("missing", lambda _table, key, *_: (key, [])),
        ("request", lambda _: None),
        ("is_cached", lambda _: False),
    ],
    ids=["all pages seem cached", "requests are ignored", "no page seems cached"],
)
def test_the_time_budget_keeps_attempts_short_where_predictions_fail(disk, method, fault):
    setattr(disk, method, fault)
    began = disk.time

    finished = disk.finish(disk.get_all, range(50))

    assert finished.result == list(range(50))
    assert finished.longest_s <= page_cache.BUDGET_S + 2 * READ_S
    assert disk.time - began < page_cache.REQUEST_TIMEOUT_S + 2 * 50 * READ_S


def test_pages_that_faults_have_read_do_not_hide_that_requests_are_ignored(disk):
    disk.request = lambda _: None
    disk.cache.attempt("owner", disk.get, 1)
    disk.cache.attempt("other", disk.get, 2)
    disk.get(2)  # as a write does, outside any attempt
    disk.turn()

    disk.time += page_cache.REQUEST_TIMEOUT_S
    disk.turn()

    assert not disk.cache.predicts
    assert disk.cache.attempt("owner", disk.get, 1) == 1, "it blocks, and waits no longer"


def test_a_slow_disk_whose_pages_keep_coming_is_not_taken_for_one_that_ignores_requests(disk):
    disk.arrivals[SPACING] = disk.time + 10
    disk.cache.attempt("owner", disk.get, 1)
    disk.cache.attempt("other", disk.get, 2)

    for _ in range(2):
        disk.time += page_cache.REQUEST_TIMEOUT_S / 2
        disk.turn()

    assert disk.cache.predicts
    assert not disk.cache.waits, "the slow request has timed out"


def test_a_disk_that_begins_to_hang_blocks_its_node_so_that_its_leaders_are_replaced(disk):
    disk.finish(disk.get, 1)
    disk.request = lambda _: None

    assert disk.finish(disk.get, 2) == Finished(result=2, longest_s=pytest.approx(READ_S))


def test_an_owner_that_does_not_come_back_is_forgotten(disk):
    disk.cache.attempt("owner", disk.get, 1)
    for _ in range(2):
        disk.time += page_cache.HISTORY_S
        disk.turn()

    assert not disk.cache.waits
    assert not disk.cache._ended
    assert disk.cache._slots == 0


@pytest.mark.parametrize(
    "write",
    [
        lambda engine: engine.put("t", [(b"k", b"v")]),
        lambda engine: engine.append("t", [(b"k", b"v")]),
        lambda engine: engine.delete("t", [b"k"]),
        lambda engine: engine.delete_range("t", b"a", b"z"),
        lambda engine: engine.create_table("u"),
        lambda engine: engine.commit(),
    ],
    ids=["put", "append", "delete", "delete_range", "create_table", "commit"],
)
def test_an_engine_refuses_a_write_within_an_attempt(engine, write):
    engine.put("t", [(b"a", b"v")])
    engine.cache.enable()

    with pytest.raises(AssertionError, match="an attempt only reads"):
        engine.cache.attempt("owner", write, engine)


@pytest.mark.parametrize(("entry_bytes", "wanted"), [(1000, 50), (1024 * 1024, 2)])
def test_a_look_ahead_copies_each_cached_entry_once_and_few_large_ones(disk, entry_bytes, wanted):
    store, entry, copied = NodeStore(MemoryEngine()), bytes(entry_bytes), []
    store.engine.cache = disk.cache
    store.engine.get = lambda *_: None
    store.entry = lambda _, index: copied.append(index) or entry

    def read():
        try:
            disk.get(7)
        except NotCachedError:
            store.fetch_entries(1, sorted([*range(50)] * 3))
            raise

    assert disk.cache.attempt("owner", read) is WAITING
    assert copied == [*range(wanted)]
