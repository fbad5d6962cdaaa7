"""The recipes of the client's manual, run as they are written."""

from collections.abc import Iterator
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from uuid import uuid5

import pytest
from manual import block

import rewind
from rewind import NewEvent
from rewind_node.testing import MemoryCluster


@pytest.fixture
def names() -> Iterator[dict[str, Any]]:
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        yield {"rewind": rewind, "NewEvent": NewEvent, "store": store}


def run(name: str, names: dict[str, Any]) -> None:
    exec(block(name), names)  # noqa: S102 - our own guide


@pytest.mark.parametrize("count", [0, 2])
def test_the_loop_of_deciding_appends_its_decision_even_an_empty_one(names: dict[str, Any], count: int) -> None:
    run("append-loop", names | {"decide": lambda _: [NewEvent("T", b"")] * count})

    assert names["store"].version("order-1") == count


def test_the_examples_of_reads_and_contexts_run(names: dict[str, Any]) -> None:
    run("append-reads", names)
    run("connecting-contexts", names)

    assert [context.name for context in names["store"].contexts()] == ["default"]


def test_the_recipe_for_correlation_names_the_cause(names: dict[str, Any]) -> None:
    store = names["store"]
    store.append("sale-2", NewEvent("Sold", b"{}", metadata={"correlation_id": "request-81"}))

    [cause] = store.read("sale-2")
    metadata = {"correlation_id": cause.metadata["correlation_id"], "causation_id": f"{cause.stream}:{cause.version}"}
    invoice = NewEvent("InvoiceIssued", b"{}", id=uuid5(cause.id, "invoice"), metadata=metadata)
    store.append("invoices-2", invoice, idempotent=True)

    [invoice] = names["store"].read("invoices-2")
    assert invoice.metadata == {"correlation_id": "request-81", "causation_id": "sale-2:1"}


def test_the_past_and_the_subscription_after_it_fit_together(names: dict[str, Any]) -> None:
    names["store"].append("order-1", NewEvent("OrderPlaced", b""))
    books: list[rewind.Event] = []
    names |= {"datetime": datetime, "UTC": UTC, "close_the_books": books.extend}

    run("subscriptions-past", names)

    assert (books, next(names["subscription"]).type) == ([], "OrderPlaced")


def test_the_recipes_for_deletion_leave_what_they_say(names: dict[str, Any]) -> None:
    run("deletion-erase", names)
    run("deletion-tombstones", names)
    run("deletion-retention", names)

    assert (names["people"], names["clicks"].group_status("statistics").lag) == ({}, 0)


def test_a_balance_is_carried_over_a_truncation_without_commands(names: dict[str, Any]) -> None:
    store = names["store"]
    store.append("account-7", [NewEvent("Deposited", b"70"), NewEvent("Deposited", b"30")])

    events = list(store.read("account-7", after=None))
    balance = sum(int(event.data) for event in events if event.type in ("BooksClosed", "Deposited"))
    closed = store.append("account-7", NewEvent("BooksClosed", b"%d" % balance), expected=events[-1].version)
    store.truncate_stream("account-7", before=closed.version)

    assert [event.type for event in store.read("account-7", after=None)] == ["BooksClosed", "$truncated"]
    assert balance == 100


@pytest.mark.parametrize(("field", "people"), [("phone", {"person-7": "Ada"}), ("name", {})])
def test_the_read_model_drops_a_name_only_if_that_field_is_erased(
    names: dict[str, Any], field: str, people: dict[str, str]
) -> None:
    names["store"].append("person-7", NewEvent("Registered", b'{"name": "Ada", "phone": "1"}'))
    names["store"].erase_fields("person-7", rewind.ALL, [field])

    run("deletion-tombstones", names)

    assert names["people"] == people


def test_a_paused_read_continues_only_if_its_last_event_is_still_in_place(names: dict[str, Any]) -> None:
    def resume(last):
        """Follow the advice of `Store.read`."""
        events = list(names["clicks"].read(last.stream, after=last.version - 1))
        if not events or events[0].position != last.position:
            raise LookupError("the stream has expired, so read it from its start")

    run("deletion-retention", names)
    run("deletion-resume", names)
    last = next(names["clicks"].read("session-1"))
    other = SimpleNamespace(stream=last.stream, version=last.version, position=last.position - 1)

    resume(last)
    with pytest.raises(LookupError, match="has expired"):
        resume(other)
