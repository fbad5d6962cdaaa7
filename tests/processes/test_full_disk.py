"""Disks that fill up: appends are refused with a typed error before anything breaks, reads go on, nothing is lost.

Each node's data directory is a file system of 64 MiB in memory. Mounting needs root.
"""

import os
import re
import shutil
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import cycle
from pathlib import Path

import pytest
from chaos.commands import run
from long_runs import long_only
from manual import block
from node_storage.searching import files_with
from real_nodes.append_load import append_load
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.keyed_cluster import command
from real_nodes.last_release import last_release
from real_nodes.program import flags_of
from real_nodes.recorded import Record, RecordedStore
from real_nodes.runbook import give_up_data
from real_nodes.shell import run_script
from waiting import until

import rewind
from rewind import NewEvent
from rewind_node.storage.base.disk_reserve import DISK_RESERVE_BYTES_MIN
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM, LocalNode, readiness_problem

pytestmark = pytest.mark.processes

LEFT_BYTES = DISK_RESERVE_BYTES_MIN // 2
SECRET = b"ada@example.com"


class Filler:
    """Other files on the nodes' file systems."""

    def fill(self, nodes: Iterable[LocalNode], left_bytes: int = LEFT_BYTES) -> None:
        """Leave only `left_bytes` free, and wait until the nodes have noticed."""
        self.write(nodes, left_bytes)
        for node in nodes:
            until(lambda node=node: "disk space" in (readiness_problem(node) or ""), f"{node.name} sees its disk full")

    @staticmethod
    def write(nodes: Iterable[LocalNode], left_bytes: int = LEFT_BYTES) -> None:
        """Leave only `left_bytes` free."""
        for node in nodes:
            status = os.statvfs(node.directory)
            with (node.directory / "filler").open("wb") as file:
                os.posix_fallocate(file.fileno(), 0, status.f_bavail * status.f_frsize - left_bytes)

    def free(self, nodes: Iterable[LocalNode]) -> None:
        """Give the space back."""
        for node in nodes:
            (node.directory / "filler").unlink()
        for node in nodes:
            until(lambda node=node: readiness_problem(node) is None, f"{node.name} serves again")


@pytest.fixture
def full_cluster(make_cluster: Callable[..., RealCluster], mount: Callable[..., Path]) -> RealCluster:
    """Return a cluster that serves from small file systems."""
    cluster = make_cluster()
    for node in cluster.nodes:
        mount(node.directory)
    return cluster.serve()


def append(store: RecordedStore, count: int) -> None:
    """Append events to streams of all partitions, each of which must be accepted."""
    for number in range(count):
        stream = f"order-{number}"
        result = store.append(stream, NewEvent("Happened", bytes(1000)))
        assert len(store.read(stream)) == result.version


def finish(cluster: RealCluster, record: Record) -> None:
    cluster.wait_synced()
    cluster.stop()
    assert cluster.check(record) == []


def test_with_every_disk_full_appends_are_refused_and_reads_go_on_until_space_is_given_back(
    full_cluster: RealCluster,
) -> None:
    cluster, record = full_cluster, Record()
    filler = Filler()
    with rewind.connect(cluster.url) as opened:
        store = RecordedStore(opened, record)
        append(store, 50)
        filler.fill(cluster.nodes)

        refused = [store.submit(f"order-{number}", NewEvent("Happened", b"no"), timeout=5) for number in range(50)]
        errors = [future.exception() for future in refused]
        versions = [store.version(f"order-{number}") for number in range(50)]
        read = [len(store.read(f"order-{number}")) for number in range(50)]
        filler.free(cluster.nodes)
        append(store, 50)

    assert {type(error) for error in errors} == {rewind.StorageFull}, errors
    assert versions == read == [1] * 50
    finish(cluster, record)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_one_full_disk_of_three_stops_no_appends(full_cluster: RealCluster, role: str) -> None:
    cluster, record = full_cluster, Record()
    filler = Filler()
    with rewind.connect(cluster.url) as opened:
        store = RecordedStore(opened, record)
        stream = next(f"s-{number}" for number in range(100) if opened.partition_of(f"s-{number}") == 1)
        append(store, 20)
        leader = cluster.leader(1)
        full = leader if role == "leader" else next(node for node in cluster.nodes if node is not leader)

        filler.fill([full])
        result = store.append(stream, NewEvent("Happened", b""), timeout=WAIT_MAX_S)
        append(store, 20)
        until(lambda: full.name not in cluster.leaders().values(), "the full node leads nothing any more")
        filler.free([full])
        append(store, 20)

    assert result.version == 1
    finish(cluster, record)


@pytest.mark.asyncio
async def test_a_disk_that_the_node_s_own_log_fills_refuses_in_time_and_loses_nothing(
    make_cluster: Callable[..., RealCluster], mount: Callable[..., Path]
) -> None:
    cluster, record = make_cluster(partitions=1), Record()
    for node in cluster.nodes:
        mount(node.directory, size=24 << 20)
    cluster.serve()

    async with append_load(cluster.url, record, workers=64, timeout_s=1.0, data=bytes(2000)) as load:
        failures = record.failures
        await load.until(lambda: any(type(each) is rewind.StorageFull for each in failures), "an append is refused")
    cluster.kill_all()
    for node in cluster.nodes:
        cluster.start_node(node)
    until(lambda: None not in cluster.leaders().values(), "a leader is elected on full disks")
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as opened:
        store = RecordedStore(opened, record)
        streams = {part.stream for append in record.history.appends if append.places for part in append.parts}
        read = sum(len(store.read(stream)) for stream in sorted(streams))

    cluster.kill_all()

    assert read >= record.acknowledged
    # A replica that was behind when its disk was full stays behind until it has space.
    assert cluster.check(record, copies=2) == []


def test_reads_go_on_after_a_restart_on_full_disks_though_an_append_was_in_flight(full_cluster: RealCluster) -> None:
    cluster = full_cluster
    with rewind.connect(cluster.url) as store:
        stream = next(f"s-{number}" for number in range(100) if store.partition_of(f"s-{number}") == 1)
        store.append(stream, NewEvent("Happened", b"acknowledged"))
        leader = cluster.leader(1)
        followers = [node for node in cluster.nodes if node is not leader]
        for node in followers:
            cluster.signal(node, signal.SIGSTOP)
        with pytest.raises(rewind.OutcomeUnknown):
            store.append(stream, NewEvent("Happened", b"in flight"), timeout=2)
    Filler().write(cluster.nodes)
    cluster.kill_all()

    # Without the third node nobody but the old leader, whose log is the longest, can be elected.
    for node in (leader, followers[0]):
        cluster.start_node(node)
    until(lambda: cluster.leaders().get(1) == leader.name, "the old leader is elected again")
    with rewind.connect(cluster.url) as store:
        events = [event.data for event in store.read(stream, timeout=WAIT_MAX_S)]

    assert events[0] == b"acknowledged"


def test_a_disk_that_fills_during_a_defragmentation_refuses_no_append_before_it_is_full(
    make_cluster: Callable[..., RealCluster], mount: Callable[..., Path]
) -> None:
    cluster = make_cluster(nodes=1, partitions=1)
    node, event = cluster.nodes[0], NewEvent("Happened", bytes(500_000))
    mount(node.directory, size=100 << 20)
    with rewind.connect(cluster.serve().url, timeout=WAIT_MAX_S) as store:
        versions = [store.append("large", event).version for _ in range(60)]
        for setting in (("copy-share", "1%"), ("defrag-every", "1s")):
            assert command("--servers", cluster.servers, "settings", *setting).code == 0
        store.append("doomed", NewEvent("Happened", b""))
        store.delete_stream("doomed")
        # The reads keep the throttle in force, so that the copy cannot finish.
        until(lambda: bool(store.version("large") and draft_bytes(node)), "a part of the data is copied")

        with suppress(rewind.StorageFull):
            while True:
                versions.append(store.append("large", event, timeout=5).version)
        free_bytes = shutil.disk_usage(node.directory).free

        assert free_bytes < DISK_RESERVE_BYTES_MIN
        assert not draft_bytes(node)
        assert [each.version for each in store.read("large")] == versions
    log = node.log_file.read_text()
    assert "the disk lacks" in log
    assert "defragmented the database" not in log


@pytest.mark.parametrize("remedy", ["delete", *long_only("expire")])
def test_the_manual_s_steps_for_full_disks_end_with_all_well_and_every_other_event(make_cluster, mount, remedy):
    cluster, count = make_cluster(partitions=1), Counter()
    for node in cluster.nodes:
        mount(node.directory, size=32 << 20)
    cluster.serve()
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as admin:
        orders, clicks = (admin.with_context(admin.create_context(name).name) for name in ("orders", "clicks"))
        with suppress(rewind.StorageFull):
            for store in cycle([orders] * 5 + [clicks]):
                store.append("s", [NewEvent("Happened", bytes(1500))] * 8, timeout=5)
                count[store] += 8

        steps = [block(f"disk-space-{name}") for name in ("usage", remedy, "wait")]
        output = run_script(f"export REWIND_SERVERS={cluster.servers}\n{''.join(steps)}")

        assert "clicks" in output
        assert "all is well" in output
        assert orders.append("s", NewEvent("Happened", b"")).version == count[orders] + 1
        kept, expected = (orders, count[orders] + 1) if remedy == "delete" else (clicks, count[clicks])
        assert sum(1 for _ in kept.read("s")) == expected


def fill_and_delete(cluster):
    """Fill the disks with two contexts and delete the larger. Return the number of events in the other."""
    count = 0
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        clicks = store.with_context(store.create_context("clicks").name)
        with suppress(rewind.StorageFull):
            while True:
                count = store.append("s", NewEvent("Happened", b"kept"), timeout=5).version
                clicks.append("s", NewEvent("Happened", SECRET * 10_000), timeout=5)
        assert command("--servers", cluster.servers, "settings", "defrag-every", "1s").code == 0
        store.delete_context("clicks")
    return count


def names_section(cluster, title):
    until(lambda: title in str(cluster.status()), f"the status names {title!r}")


def check_gone(cluster, count):
    assert command("--servers", cluster.servers, "deletions", "--wait").code == 0
    assert not files_with(SECRET, *(node.directory for node in cluster.nodes))
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        assert len(list(store.read("s"))) == count


def test_new_data_directories_help_a_node_that_is_full_and_behind_and_shrink_the_others_files(make_cluster, mount):
    cluster = make_cluster(partitions=1)
    for node, mib in zip(cluster.nodes, (36, 36, 26), strict=True):
        mount(node.directory, size=mib << 20)
    *large, small = cluster.serve().nodes
    count = fill_and_delete(cluster)

    names_section(cluster, "A full node is behind")
    until(lambda: not any(map(readiness_problem, large)), "the others have room")
    give_up_data(cluster, small)
    names_section(cluster, "Shrinking a file without room")
    for node in large:
        assert files_with(SECRET, node.directory)
        give_up_data(cluster, node)

    check_gone(cluster, count)


def test_a_single_node_s_file_shrinks_by_a_backup_and_a_restore(make_cluster, mount, tmp_path):
    cluster = make_cluster(nodes=1, partitions=1)
    (node,) = cluster.nodes
    mount(node.directory, size=32 << 20)
    count = fill_and_delete(cluster.serve())
    names_section(cluster, "Shrinking a file without room")
    assert files_with(SECRET, node.directory)

    (repository := tmp_path / "backups").mkdir()
    assert command("--servers", cluster.servers, "--timeout", WAIT_MAX_S, "backup", "run", repository).code == 0
    assert command("backup", "verify", repository).code == 0
    cluster.stop()
    shutil.move(node.directory / "shard-0", tmp_path / "kept")
    run_script(f"rewind-node restore {repository} --data-dir {node.directory}")

    check_gone(cluster.serve(), count)


def test_a_node_that_the_last_release_left_without_a_free_byte_starts_with_the_room_that_it_asks_for(
    make_cluster, mount, tmp_path
):
    program = last_release(tmp_path / "release")
    cluster = make_cluster(nodes=1, partitions=1, program=program)
    (node,) = cluster.nodes
    mount(node.directory)
    with rewind.connect(cluster.serve().url, timeout=WAIT_MAX_S) as store:
        for _ in range(4):  # They stay in the journal.
            store.append("s", NewEvent("Happened", bytes(200_000)))
    cluster.kill_all()
    file = node.directory / "shard-0" / "data.mdb"
    os.truncate(file, file.stat().st_size)  # This frees the headroom, which a follower of 0.9.0 could use up.
    Filler.write([node], 0)
    program[:] = PROGRAM

    cluster.start_node(node)

    assert node.process.wait(WAIT_MAX_S) == 7
    (megabytes,) = re.findall(r"is full: .*; make ([\d.]+) MB free on it, and start again", node.log_file.read_text())
    (node.directory / "filler").unlink()
    Filler.write([node], round(float(megabytes) * 1e6))
    cluster.start_node(node)
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        assert len(list(store.read("s"))) == 4
        store.delete_stream("s")


def draft_bytes(node: LocalNode) -> int:
    """Return the size of a defragmentation's new file, or 0 if there is none."""
    with suppress(FileNotFoundError):
        return (node.directory / "shard-0/defrag" / "data.mdb").stat().st_size
    return 0


@pytest.mark.xdist_group("mounts")
def test_a_node_on_a_full_copy_on_write_file_system_says_so_and_starts_once_there_is_room(tmp_path, start_program):
    """Even a change of existing blocks needs space there, so a write through a memory map would raise SIGBUS."""
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    flags = flags_of(free_port_base(1), disk / "data")
    run("truncate", "-s", "128M", str(image))
    run("mkfs.btrfs", "-q", str(image))
    run("mount", "-o", "loop", str(image), str(disk))
    try:
        first = start_program(*flags)
        first.wait_until(None)
        assert first.terminate() == 0
        for number, size in enumerate((65536, 4096, 4096)):  # A sync frees what was only reserved.
            run("sync", "-f", str(disk))
            with suppress(OSError), (disk / f"filler-{number}").open("wb", buffering=0) as filler:
                while filler.write(bytes(size)):
                    pass

        on_full_disk = start_program(*flags)

        assert (on_full_disk.wait(), "is full" in on_full_disk.output) == (7, True)
        for filler in disk.glob("filler-*"):
            filler.unlink()
        run("sync", "-f", str(disk))
        with start_program(*flags) as with_room:
            with_room.wait_until(None)
    finally:
        run("umount", "--lazy", str(disk))
