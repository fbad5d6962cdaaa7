"""The commands of `docs/operate/more-partitions.md` that move all events to another cluster, run as written."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from real_nodes.cluster import RealCluster
from real_nodes.shell import run_script

import rewind
from rewind import NewEvent
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

GUIDE = Path(__file__).parents[3] / "docs/operate/more-partitions.md"
CUSTOMERS = ["customer-1", "customer-2", "customer-3"]


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[list[RealCluster]]:
    """Return an old cluster and a new one."""
    with (
        RealCluster(tmp_path / "old", nodes=1, partitions=2, port_base=free_port_base(1)) as old,
        RealCluster(tmp_path / "new", nodes=1, partitions=3, port_base=free_port_base(1)) as new,
    ):
        old.start()  # both at once: a start takes a second or two
        yield [old, new.serve()]


def register(cluster: RealCluster, context: str, customers: list[str]) -> None:
    with rewind.connect(cluster.servers, context=context) as store:
        for customer in customers:
            store.append(customer, NewEvent("Registered", b"{}"))


def letters(cluster: RealCluster, context: str, count: int) -> list[str]:
    """Return the customers that the first `count` letters of a mailer go to."""
    written: list[str] = []
    with rewind.connect(cluster.servers, context=context) as store, store.group("mailer") as group:
        for delivery in group:
            delivery.ack()
            written.append(delivery.event.stream)
            if len(written) == count:
                break
    return sorted(written)


def test_after_a_move_everything_is_there_and_groups_go_on_where_they_were(
    clusters: list[RealCluster], tmp_path: Path
) -> None:
    old, new = clusters
    old.wait_serving()
    with rewind.connect(old.servers) as store:
        store.create_context("shop", ordered=True)
    register(old, "default", CUSTOMERS)
    register(old, "shop", CUSTOMERS)
    assert letters(old, "shop", 3) == CUSTOMERS
    (commands,) = re.findall(
        r'^```bash title="move"\n(.*?)^```', GUIDE.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL
    )
    commands = commands.replace("a.example:7070", old.servers).replace("d.example:7070", new.servers)

    run_script(commands, tmp_path)

    with rewind.connect(new.servers) as store:
        assert {context.name: context.ordered for context in store.contexts()} == {"default": False, "shop": True}
        assert sorted(store.streams()) == CUSTOMERS
    register(new, "shop", ["customer-4"])
    assert letters(new, "shop", 1) == ["customer-4"]
