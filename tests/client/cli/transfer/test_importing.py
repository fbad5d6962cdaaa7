"""Importing into the fake cluster: order, what is there already, and what differs."""

import asyncio
import json
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import rewind
from rewind import Event, NewEvent
from rewind.cli.transfer.importer import Counts, Importer, Item, Stream, _next_batch
from rewind.cli.transfer.stored_events import StoredEvents
from rewind.formats.lines import export_line
from rewind_cluster.protocol.client_messages import Code

Line = tuple[str, object]  # stream and data
Import = Callable[..., tuple[Counts, list[str]]]


def line(stream: str, data: object, **more: object) -> dict[str, object]:
    return {"stream": stream, "type": "T", "data": data, **more}


@pytest.fixture
def take(server: Any, tmp_path: Path) -> Import:
    """Import lines into a context, and return the counts and what was reported."""

    def take(lines: list[dict[str, object]], context: str = "default", *, in_order: bool = False) -> Any:
        return take_text("".join(json.dumps(each) + "\n" for each in lines).encode(), context, in_order=in_order)

    def take_text(text: bytes, context: str, *, in_order: bool = False) -> Any:
        path = tmp_path / "events.jsonl"
        path.write_bytes(text)
        reported: list[str] = []

        async def run() -> Counts:
            async with rewind.connect_async(server.addresses, context=context) as store:
                importer = Importer(store, None, lambda *conflict: reported.append(conflict[2]), in_order=in_order)
                with path.open("rb") as file:
                    await importer.run(file.fileno())
                return importer.counts

        return asyncio.run(run()), reported

    take.text = take_text  # type: ignore[attr-defined]
    return take


@pytest.fixture
def store(server: Any) -> Iterator[rewind.Store]:
    with rewind.connect(server.addresses) as made:
        yield made


def read_all(server: Any, context: str) -> list[Event]:
    with rewind.connect(server.addresses, context=context) as store:
        return list(store.read_all(ordered=False))


@pytest.mark.slow
def test_an_ordered_context_keeps_the_order_of_the_file_and_so_does_its_copy(
    take: Any, store: rewind.Store, server: Any
) -> None:
    for name in ("ledger", "copy"):
        store.create_context(name, ordered=True)
    names = [f"account-{number * 7 % 5}" for number in range(2000)]

    take([line(name, number) for number, name in enumerate(names)], "ledger")
    original = read_all(server, "ledger")
    take.text(b"".join(map(export_line, original)), "copy")

    assert [(event.stream, json.loads(event.data)) for event in original] == [(n, i) for i, n in enumerate(names)]
    copy = read_all(server, "copy")
    assert list(map(export_line, copy)) == list(map(export_line, original))


def test_a_file_may_be_kept_in_order_over_all_partitions(take: Any, server: Any) -> None:
    names = [f"s{number % 9}" for number in range(60)]

    counts, _ = take([line(name, number) for number, name in enumerate(names)], in_order=True)

    stored = sorted(read_all(server, "default"), key=lambda event: event.timestamp)
    assert counts.appended == 60
    assert [json.loads(event.data) for event in stored] == list(range(60))


def test_the_same_id_with_other_content_is_a_conflict(take: Any) -> None:
    given_id = "0f9a2f5e-7a55-4a0c-8d07-6f2b8a5d3c11"
    take([line("invoice-7", {"cents": 1250}, id=given_id), line("invoice-8", 1)])

    counts, reported = take(
        [line("invoice-7", {"cents": 1520}, id=given_id), line("invoice-7", 2), line("invoice-8", 1)]
    )

    assert counts.conflicts == [("invoice-7", 1)]
    assert counts.already_present == 1
    assert reported == ["event 1 has the same ID and other content; to correct it, append a new event"]


def test_events_that_an_export_without_times_had_copied_are_there_already(take: Any, store: rewind.Store) -> None:
    store.append("s", NewEvent("T", b"1"))
    (event,) = store.read("s")

    counts, reported = take.text(export_line(event), "default")

    assert (counts.already_present, reported) == (1, [])


def test_an_export_without_times_is_there_already_where_its_events_have_some(take: Any) -> None:
    given_id = "0f9a2f5e-7a55-4a0c-8d07-6f2b8a5d3c11"
    time, other = "2024-05-01T12:00:00Z", "2024-05-02T12:00:00Z"
    take([line("s", 1, id=given_id, time=time, metadata={"user": "7"})])

    without, _ = take([line("s", 1, id=given_id, metadata={"user": "7"})])
    others = [line("s", 1, id=given_id), line("s", 1, id=given_id, time=other, metadata={"user": "7"})]
    changed = [take([each])[0] for each in others]

    assert (without.already_present, without.conflicts) == (1, [])
    assert [counts.conflicts for counts in changed] == [[("s", 1)]] * 2


def test_events_in_reverse_order_are_refused(take: Any) -> None:
    place = {"timestamp": "1", "position": 1, "partition": 1}

    with pytest.raises(rewind.RewindError, match="line 2: it is version 1 of stream 's', and version 2 came before it"):
        take([line("s", 2, version=2, **place), line("s", 1, version=1, **place)])


def test_an_unacknowledged_append_that_took_effect_is_deduplicated(take: Any, server: Any) -> None:
    cluster = server.cluster
    written: list[int] = []

    def lose(message: Any, batch: Any) -> None:
        """Write the first batch just before it is validated, as if an earlier attempt had succeeded."""
        if batch and not written:
            written.append(message.partition)
            cluster._write(message, batch[0][2])

    for node in cluster.nodes:
        node.answer = lose

    counts, reported = take([line(f"s{number % 3}", number) for number in range(30)])

    assert written
    assert (counts.events, reported, cluster.appended) == (30, [], 30)


def test_an_append_has_little_more_than_its_target_however_large_the_metadata_is() -> None:
    stream = Stream("s", partition=1)
    event = NewEvent("T", b"", metadata={"trace": "x" * 60_000})
    queue = deque(Item(stream, ordinal, event, size=60_050) for ordinal in range(1, 200))

    batch = asyncio.run(_next_batch(queue))

    assert [item.ordinal for item in batch] == [1, 2]


def test_an_import_goes_on_while_partitions_are_overloaded(take: Any, server: Any) -> None:
    refusals = iter([Code.OVERLOADED] * 5)
    for node in server.cluster.nodes:
        node.refuse = lambda _: next(refusals, None)

    counts, _ = take([line(f"s{number % 5}", number) for number in range(100)])

    assert counts.appended == 100


def test_stored_events_are_found_in_any_order(
    store: rewind.Store, server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.cli.transfer.stored_events.KEPT_EVENTS_MAX", 10)
    for number in range(30):
        store.append(f"s{number % 3}", [NewEvent("T", str(number).encode())] * 2)
    places = [(f"s{number}", version) for number in (2, 0, 1) for version in range(1, 21)]

    async def find() -> dict[tuple[str, int], Event]:
        async with rewind.connect_async(server.addresses) as found_in:
            stored = StoredEvents(found_in, 10.0, lambda _: None)
            return {**await stored.find(places[:25]), **await stored.find(places[25:])}

    found = asyncio.run(find())

    assert {place: (event.stream, event.version) for place, event in found.items()} == {each: each for each in places}
