"""The commands of `docs/operate/copying.md` that move all events to another cluster, run as written."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from subprocess import CalledProcessError

import pytest
from manual import block
from real_nodes.cluster import RealCluster
from real_nodes.shell import run_script

import rewind
from rewind import NOW, NewEvent
from rewind.app.reactors.declared_types import mark_name
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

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


def move(old: RealCluster, new: RealCluster, folder: Path, marks_checked: str = "no") -> None:
    """Run the script in a shell that goes on after an error, as an operator's does."""
    commands = "set +e\n" + block("partitions-move")
    commands = commands.replace("MARKS_CHECKED=no", f"MARKS_CHECKED={marks_checked}")
    run_script(commands.replace("a.example:7070", old.servers).replace("d.example:7070", new.servers), folder)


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
        store.append_many([], marks={mark_name("mailer", "Registered"): 1})
    register(old, "default", CUSTOMERS)
    register(old, "shop", CUSTOMERS)
    assert letters(old, "shop", 3) == CUSTOMERS

    move(old, new, tmp_path)

    with rewind.connect(new.servers) as store:
        assert {context.name: context.ordered for context in store.contexts()} == {"default": False, "shop": True}
        assert sorted(store.streams()) == CUSTOMERS
    register(new, "shop", ["customer-4"])
    assert letters(new, "shop", 1) == ["customer-4"]


def test_a_move_keeps_the_one_order_and_the_positions_in_marks_and_can_be_repeated(clusters, tmp_path):
    old, new = clusters
    old.wait_serving()
    register(old, "default", names := [f"customer-{number}" for number in range(40)])
    with rewind.connect(old.servers) as store:
        shop = store.with_context(store.create_context("shop", ordered=True).name)
        register(old, "shop", CUSTOMERS * 2)
        store.append_many([], marks={"shop": shop.delete_stream("customer-2").position})

    for _ in range(2):
        move(old, new, tmp_path, marks_checked="yes")

    register(new, "shop", ["customer-4"])
    with rewind.connect(new.servers) as store:
        assert [each.stream for each in store.read_all(ordered=True)] == names
        assert [each.stream for each in store.with_context("shop").read_all(after=store.mark("shop"))] == ["customer-4"]


def follow(cluster, context, mark):
    """Return the streams of the events of `default` that are beyond their partition's mark, and advance the marks."""
    streams = []
    with rewind.connect(cluster.servers) as store:
        for event in store.read_all():
            with suppress(rewind.StaleMark):
                store.with_context(context).append_many([], marks={f"{mark}-{event.partition}": event.position})
                streams.append(event.stream)
    return streams


@pytest.mark.parametrize("context", ["default", "billing"])
def test_a_move_stops_at_marks_and_their_program_goes_on_with_new_ones(clusters, tmp_path, capfd, context):
    old, new = clusters
    old.wait_serving()
    run_script(f"rewind --servers {old.servers} context create billing --ordered")
    register(old, "default", [f"customer-{number}" for number in range(30)])
    follow(old, context, "billed")

    with pytest.raises(CalledProcessError):
        move(old, new, tmp_path)

    assert f"{context}: billed-1" in capfd.readouterr().err
    move(old, new, tmp_path, marks_checked="yes")
    with rewind.connect(new.servers) as store:
        names = {"orders": store, "billing": store.with_context(context)}
        exec(block("partitions-new-marks"), names)  # noqa: S102
    register(new, "default", CUSTOMERS)
    assert sorted(follow(new, context, "moved-orders")) == CUSTOMERS


def test_a_move_fails_if_an_import_does(clusters, tmp_path):
    for cluster in clusters:
        cluster.wait_serving()
        register(cluster, "default", CUSTOMERS)

    with pytest.raises(CalledProcessError):
        move(*clusters, tmp_path)


def test_the_steps_after_the_script_restore_retention_limits_and_a_follower_of_partitions(clusters, tmp_path):
    old, new = clusters
    old.wait_serving()
    register(old, "default", CUSTOMERS)
    settings = ("context retention default --max-age 30d --yes", "context limit default --max-bytes 20GB")
    run_script("\n".join(f"rewind --servers {old.servers} {each}" for each in settings))
    move(old, new, tmp_path)

    run_script("\n".join(f"rewind --servers {new.servers} {each}" for each in settings))

    assert "20" in run_script(f"rewind --servers {new.servers} context limit default")
    with rewind.connect(new.servers) as store, store.subscribe(after=NOW) as follower:
        register(new, "default", ["customer-4"])
        assert (store.contexts()[0].max_age.days, next(follower).stream) == (30, "customer-4")
