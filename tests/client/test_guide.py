"""The recipes of the client's manual, run as they are written."""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import rewind
from rewind import NewEvent
from rewind_node.testing import MemoryCluster

PAGES = (
    "develop/append-and-read",
    "develop/commands",
    "develop/connecting",
    "develop/deletion",
    "develop/long-streams",
    "develop/order",
    "reference/deleted-events",
)
GUIDE = "".join((Path(__file__).parents[2] / f"docs/{page}.md").read_text("utf-8") for page in PAGES)


@pytest.fixture
def names() -> Iterator[dict[str, Any]]:
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        yield {"rewind": rewind, "NewEvent": NewEvent, "store": store}


def run(heading: str, names: dict[str, Any], block: int = 0) -> None:
    _, section = GUIDE.split(f"# {heading}\n")
    exec(re.findall(r"```python\n(.*?)```", section, re.DOTALL)[block], names)  # noqa: S102 - our own guide


@pytest.mark.parametrize("count", [0, 2])
def test_the_loop_of_deciding_appends_its_decision_even_an_empty_one(names: dict[str, Any], count: int) -> None:
    run("Appending", names | {"decide": lambda _: [NewEvent("T", b"")] * count}, block=1)

    assert names["store"].version("order-1") == count


def test_the_examples_of_reads_and_contexts_run(names: dict[str, Any]) -> None:
    run("Reading", names)
    run("Contexts", names)

    assert [context.name for context in names["store"].contexts()] == ["default"]


def test_the_recipe_for_correlation_names_the_cause(names: dict[str, Any]) -> None:
    run("Correlation and causation IDs", names)

    [invoice] = names["store"].read("invoices-2")
    assert invoice.metadata == {"correlation_id": "request-81", "causation_id": "sale-2:1"}


def test_the_past_and_the_subscription_after_it_fit_together(names: dict[str, Any]) -> None:
    names["store"].append("order-1", NewEvent("OrderPlaced", b""))
    books: list[rewind.Event] = []
    names |= {"datetime": datetime, "UTC": UTC, "close_the_books": books.extend}

    run("Reading the past", names)

    assert (books, next(names["subscription"]).type) == ([], "OrderPlaced")


def test_a_snapshot_gives_the_state_of_the_whole_stream(names: dict[str, Any]) -> None:
    run("Snapshots", names)
    states = []

    for count in (120, 5):
        names["store"].append("cart-1", [NewEvent("ItemAdded", b"")] * count)
        states.append(names["load"]("cart-1"))

    assert states == [(120, 120), (125, 125)]
    assert names["store"].version("snapshot-1-cart-1") == 1


def test_the_recipes_for_deletion_leave_what_they_say(names: dict[str, Any]) -> None:
    run("Erasing events", names)
    run("Erasing events", names, block=1)
    run("Truncating with plain calls", names)
    run("Retention for click data", names)

    assert (names["people"], names["balance"], names["clicks"].group_status("statistics").lag) == ({}, 100, 0)


@pytest.mark.parametrize(("field", "people"), [("phone", {"person-7": "Ada"}), ("name", {})])
def test_the_read_model_drops_a_name_only_if_that_field_is_erased(
    names: dict[str, Any], field: str, people: dict[str, str]
) -> None:
    names["store"].append("person-7", NewEvent("Registered", b'{"name": "Ada", "phone": "1"}'))
    names["store"].erase_fields("person-7", rewind.ALL, [field])

    run("Erasing events", names, block=1)

    assert names["people"] == people


def test_a_paused_read_continues_only_if_its_last_event_is_still_in_place(names: dict[str, Any]) -> None:
    run("Retention for click data", names)
    run("Streams that begin again", names)
    last = next(names["clicks"].read("session-1"))
    other = SimpleNamespace(stream=last.stream, version=last.version, position=last.position - 1)

    run("Streams that begin again", names | {"last": last}, block=1)
    with pytest.raises(LookupError, match="has expired"):
        run("Streams that begin again", names | {"last": other}, block=1)
