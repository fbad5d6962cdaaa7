"""The example programs, on streams with tombstones and erased events."""

import runpy
from pathlib import Path
from types import SimpleNamespace

import pytest

import rewind
from rewind import NewEvent
from rewind.app import Projection, sqlite
from rewind_node.testing import MemoryCluster

CLIENT = Path(__file__).parents[2] / "client"


@pytest.fixture(scope="module")
def store():
    with MemoryCluster(partitions=1) as cluster, rewind.connect(cluster.url) as store:
        yield store


def example(name):
    return SimpleNamespace(**runpy.run_path(str(CLIENT / "examples" / f"{name}.py")))


def test_the_projection_drops_the_rows_of_forgotten_accounts(store, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(CLIENT / "examples")
    projection = example("projection")

    def names_in(file):
        database = sqlite(tmp_path / file, projection.SCHEMA)
        Projection(store, "accounts", projection.CODEC, database, projection.book, prefix="account-").catch_up()
        with database() as tx:
            return sorted(name for (name,) in tx.execute("SELECT name FROM accounts"))

    for name in "abc":
        store.append(f"account-{name}", NewEvent("Opened", b'{"cents":1,"holder":"Ada"}'))
    assert names_in("old") == ["a", "b", "c"]
    store.erase("account-a", rewind.ALL)
    store.delete_stream("account-b")
    store.erase_fields("account-c", rewind.ALL, ["holder"])

    assert names_in("old") == names_in("rebuilt") == ["c"]


@pytest.mark.slow
def test_the_web_application_keeps_an_order_that_has_lost_only_fields(store):
    web, model = example("web_application"), {}
    store.append("order-1", NewEvent("PaymentReceived", b'{"cents":990,"payer":"Ada"}'))
    store.erase_fields("order-1", [1], ["payer"])

    for event in store.read("order-1"):
        web.keep_orders(model, web.CODEC.decode(event), event)

    assert model["order-1"].paid_cents == 990


def test_no_example_parses_a_forgotten_customer(store, tmp_path):
    store.append("customer-1", NewEvent("CustomerRegistered", b'{"address":"ada@example.org"}'))
    store.erase("customer-1", rewind.ALL)
    erased, tombstone = store.read("customer-1")

    example("mailer").mailer(store, tmp_path).catch_up()

    assert (store.group_status("mailer").parked, list(tmp_path.iterdir())) == (0, [])
    assert example("customers_and_orders").revenue_by_country([erased, tombstone]) == {}
