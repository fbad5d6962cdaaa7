"""Erasures and tombstones in a copy that `rewind export` and `rewind import` have made."""

import subprocess
import sys
from dataclasses import dataclass
from uuid import UUID, uuid4

import pytest

import rewind
from rewind import arrow
from rewind.app import Codec, Commands, Erased
from rewind.events import is_imported_tombstone


@dataclass
class Noted:
    text: str


CODEC = Codec(Noted | Erased)
TIME = {"time": "2026-12-01T09:00:00Z"}


def run(url, *arguments, lines=None):
    command = [sys.executable, "-m", "rewind", "--servers", url, *arguments]
    return subprocess.run(command, input=lines, capture_output=True, text=True, check=True)


@pytest.fixture(scope="module")
def stores(memory):
    """Yield an original and its copy, which was imported twice."""
    with rewind.connect(memory.url) as store:
        original, copy = (store.create_context(f"imported-{uuid4().hex}").name for _ in range(2))
        source = store.with_context(original)
        for stream in ("erased", "truncated", "deleted"):
            source.append(stream, [CODEC.encode(Noted(text)) for text in "abcde"])
        source.erase("erased", [1, 2])
        source.truncate_stream("truncated", before=3)
        source.delete_stream("deleted")
        lines = run(f"{memory.url}/{original}", "export").stdout
        for _ in range(2):
            run(f"{memory.url}/{copy}", "import", "-", lines=lines)
        yield source, store.with_context(copy)


@pytest.mark.slow
def test_an_erased_event_is_erased_in_the_copy(stores):
    for store in stores:
        state = Commands(store, CODEC, list, lambda seen, value: [*seen, value]).load("erased").state

        assert state == [Erased("Noted"), Erased("Noted"), Noted("c"), Noted("d"), Noted("e")]
        assert [event.erased for event in store.read("erased")] == [True, True, False, False, False, False]


def test_sql_sees_an_erased_event_in_the_copy(stores):
    batch = arrow._record_batch(list(stores[1].read("erased", limit=3)))

    assert batch["erased"].to_pylist() == [True, True, False]


def test_an_imported_truncation_covers_none_of_the_renumbered_events(stores):
    original, copy = (list(store.read("truncated", after=None))[-1] for store in stores)

    assert (is_imported_tombstone(original), is_imported_tombstone(copy)) == (False, True)
    assert [version for version in range(1, 7) if CODEC.decode(original).covers(version)] == [1, 2]
    assert not any(map(CODEC.decode(copy).covers, range(1, 7)))


def test_an_imported_deletion_is_not_taken_for_that_of_an_expired_stream(stores):
    (tombstone,) = stores[1].read("deleted")

    assert (tombstone.version, CODEC.decode(tombstone).covers(2)) == (1, False)


def test_an_imported_erasure_covers_what_it_lists(stores):
    tombstone = CODEC.decode(list(stores[1].read("erased"))[-1])

    assert [version for version in range(1, 7) if tombstone.covers(version)] == [1, 2]


@pytest.mark.parametrize(
    ("data", "number", "metadata"),
    [
        (b"", 0, TIME),
        (b"", 1, {"$erased": True, **TIME}),
        (b"{}", 0, {"$erased": True, **TIME}),
        (b"", 0, {"$erased": 1, **TIME}),
        (b"", 0, {"$erased": True, "user": "7", **TIME}),
    ],
)
def test_an_event_that_only_resembles_an_erased_one_is_not_erased(store, data, number, metadata):
    store.append("notes", rewind.NewEvent("Noted", data, UUID(int=number), metadata))

    assert not next(store.read("notes")).erased
