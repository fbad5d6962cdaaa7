"""Data directories written by released versions open without loss.

`released/` has a data directory for each version: of a node that was stopped once and killed with `kill -9` later, with
two contexts and a group. `order-1` to `order-8` were placed; the group acknowledged four of them and parked `order-3`;
then each second order was paid and sent. From 0.4.0 on, an order's number is a tag of its placement and its payment.
"""

import tarfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest
from real_nodes.cluster import RealCluster

import rewind
from rewind import NewEvent

pytestmark = pytest.mark.processes

RELEASED = Path(__file__).parent / "released"
VERSIONS = sorted(file.name.removesuffix(".tar.xz") for file in RELEASED.iterdir())


@pytest.mark.parametrize("version", VERSIONS)
def test_events_contexts_and_groups_of_an_earlier_version_go_on(
    make_cluster: Callable[..., RealCluster], version: str
) -> None:
    cluster = make_cluster(nodes=1, partitions=2)
    node = cluster.nodes[0]
    with tarfile.open(RELEASED / f"{version}.tar.xz") as archive:
        archive.extractall(node.directory.parent)  # noqa: S202 - our own
    (node.directory.parent / "node").rename(node.directory)
    cluster.serve()

    with rewind.connect(cluster.url) as store, rewind.connect(cluster.url, context="ledger") as ledger:
        types = Counter(event.type for event in store.read_all())
        order = [(event.version, event.type, event.data) for event in store.read("order-1")]
        accounts = [event.stream for event in ledger.read_all()]
        tagged = [event.type for event in store.read_all(tags=["order:1"])] if version >= "0.4" else None
        appended = store.append("order-1", NewEvent("OrderClosed", b"{}"), expected=3)
        handled = []
        with store.group("mailer") as group:
            for delivery in group:
                handled.append((delivery.event.stream, delivery.event.type))
                delivery.ack()
                if delivery.event.type == "OrderClosed":
                    break

    assert types == {"OrderPlaced": 8, "OrderPaid": 4, "OrderSent": 4}
    assert order == [(1, "OrderPlaced", b'{"order": 1}'), (2, "OrderPaid", b"{}"), (3, "OrderSent", b"\x00\xff")]
    assert accounts == ["account-1", "account-2"]
    assert tagged in (None, ["OrderPlaced", "OrderPaid"])
    assert appended.version == 4
    assert ("order-3", "OrderPlaced") not in handled
