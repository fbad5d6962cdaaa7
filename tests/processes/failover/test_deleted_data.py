"""Deleted data on real nodes: it leaves their files and the backups, and its space is used again."""

import json
import os
import subprocess
import sys
import tarfile
import threading
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import duckdb
import pytest
from fork_server import python_with
from node_storage.searching import files_with
from real_nodes.cluster import RealCluster
from real_nodes.keyed_cluster import command
from waiting import until

import rewind
from rewind import NewEvent
from rewind_cluster.backups.chains import chains_in
from rewind_cluster.backups.reader import BackupFile
from rewind_cluster.backups.urls import open_repository
from rewind_cluster.feature_levels import COMPACT_ROWS
from rewind_node.cli import execute
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.local.local_cluster import readiness_problem

pytestmark = pytest.mark.processes

WORD = b"Rumpelstiltskin"
GONE_MAX_S = 150
NODE_WITH_SHORT_DELAYS = """
from rewind_node import cli
from rewind_node.partition import data_leader
from rewind_node.placement import controller
controller.LEVEL_INCREASE_DELAY_US = data_leader.SNAPSHOT_INTERVAL_US = 1_000_000
cli.main()
"""


def run(cluster: RealCluster, *words: object):
    return command("--servers", cluster.servers, "--timeout", 60, *words)


def files_with_word(cluster: RealCluster, word: bytes = WORD) -> list[Path]:
    return files_with(word, *(node.directory for node in cluster.nodes))


def backup_has_word(repository: Path, word: bytes = WORD) -> bool:
    opened = open_repository(str(repository))
    files = (BackupFile(opened, name, ()) for chain in chains_in(opened.list_files()) for name in chain.reachable)
    blocks = (entries for file in files for _, entries in file.read_blocks(file.table.blocks))
    return any(word in entry.data for entries in blocks for entry in entries)


def stages(store: rewind.Store) -> set[tuple[str, tuple[str, ...]]]:
    return {(each.stage, each.nodes) for each in store.deletions(timeout=30).waiting}


def contents(store: rewind.Store) -> list[tuple[str, int, str, bytes, int]]:
    return sorted((each.stream, each.version, each.type, each.data, each.position) for each in store.read_all())


@contextmanager
def appending(cluster: RealCluster):
    """Append within the block, and yield the list of the acknowledged events' data."""
    acknowledged, stop = [], threading.Event()

    def append() -> None:
        with rewind.connect(cluster.url, timeout=60) as store:
            for data in (b"%d" % number for number in count()):
                if stop.wait(0.02):
                    return
                store.append("load", NewEvent("Happened", data))
                acknowledged.append(data)

    thread = threading.Thread(target=append)
    thread.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        thread.join()


def write_secrets(store: rewind.Store) -> None:
    """Write the word into events that `delete_secrets` deletes, beside others. Some are larger than a page."""
    secret = [NewEvent("Secret", WORD * size, metadata={"name": WORD.decode()}) for size in (1, 30, 700)]
    for name in ("erased", "truncated", "deleted"):
        store.append(name, [*secret, NewEvent("Public", b"stays")])
    for name in ("expiring", "doomed"):
        store.create_context(name, ordered=True)
        with store.with_context(name) as other:
            other.append("stream", secret)
            other.append("stream", NewEvent("Public", b"stays"))


def delete_secrets(store: rewind.Store) -> None:
    store.set_retention("expiring", max_events=1)
    store.erase("erased", versions=[1, 2, 3])
    store.truncate_stream("truncated", before=4)
    store.delete_stream("deleted")
    store.delete_context("doomed")


def test_deleted_data_leaves_all_files_and_the_backup_although_nodes_are_killed(cluster, make_cluster, tmp_path):
    (repository := tmp_path / "backups").mkdir()
    with rewind.connect(cluster.url, timeout=60) as store:
        assert run(cluster, "settings", "compression", "zstd").code == 0
        write_secrets(store)
        assert run(cluster, "settings", "defrag-every", "1s").code == 0
        assert run(cluster, "backup", "run", repository).code == 0
        assert len(files_with_word(cluster)) >= 3
        with appending(cluster) as acknowledged:
            down, killed = cluster.nodes[2], cluster.nodes[0]
            cluster.kill(down)
            delete_secrets(store)
            until(lambda: stages(store) == {("down", (down.name,))}, "the node that is down is named")
            assert run(cluster, "deletions").code == 1
            with store.with_context("expiring") as expiring:
                until(lambda: len(list(expiring.read("stream", after=None))) == 1, "events expire", limit_s=GONE_MAX_S)
            cluster.start_node(down)
            cluster.wait_serving()
            assert run(cluster, "settings", "compression", "off").code == 0
            cluster.kill(killed)
            cluster.start_node(killed)

            result = run(cluster, "--json", "deletions", "--wait")

            assert (result.code, json.loads(result.out)["waiting"], files_with_word(cluster)) == (0, [], [])
        assert run(cluster, "status", "--wait").code == 0
        assert [event.data for event in store.read("load")] == acknowledged
        assert [event.data for event in store.read("erased")][:4] == [b"", b"", b"", b"stays"]
        assert next(iter(store.read("truncated", after=None))).data == b"stays"
        expected = contents(store)

    assert run(cluster, "backup", "run", repository).code == 0
    assert backup_has_word(repository)
    assert run(cluster, "backup", "run", repository, "--full", "--keep", "0s").code == 0
    assert not backup_has_word(repository)
    chain = json.loads(run(cluster, "--json", "backup", "list", repository).out)
    assert chain["since"] <= json.loads(result.out)["gone_before"] <= chain["gone_before"]
    cluster.stop()
    assert_restorable(make_cluster(nodes=1, name="restored"), repository, expected)


def test_erased_fields_leave_all_files_backups_and_copies_and_the_other_values_stay(cluster, make_cluster, tmp_path):
    (repository := tmp_path / "backups").mkdir()
    word, kept, copy = WORD.decode(), [b"Kept-Data", b"Kept-Item", b"Kept-Metadata", b"Kept-Tag"], tmp_path / "copy"
    data = json.dumps({"name": word, "a": "Kept-Data", "lines": [{"note": word, "sku": "Kept-Item"}]}).encode()
    event = NewEvent("Placed", data, metadata={"ip": word, "b": "Kept-Metadata"}, tags=[f"email:{word}", "Kept-Tag"])

    def restore(name: str, *options: str) -> tuple[dict, int]:
        program = [sys.executable, "-m", "rewind_node", "restore", repository, "--json", "--data-dir", tmp_path / name]
        report = json.loads(subprocess.check_output([*program, *options]))
        with closing(LmdbEngine.open(tmp_path / name / "shard-0")) as engine:
            return report, NodeStore(engine).format

    with rewind.connect(cluster.url, timeout=60) as store:
        store.append("order", event)
        with store.group("mailer") as group:
            next(group).park(f"cannot write to {word}")
        assert (
            run(cluster, "settings", "defrag-every", "1s").code == run(cluster, "export", "--parquet", copy).code == 0
        )
        earlier = json.loads(run(cluster, "--json", "backup", "run", repository).out)["until"]
        assert files_with_word(cluster)

        store.erase_fields("order", [1], ["name", "lines.note", "$metadata.ip", "$tags.email"])
        expected = contents(store)
        assert run(cluster, "deletions", "--wait").code == run(cluster, "backup", "run", repository).code == 0
    (undone,) = restore("earlier", "--until", earlier, "--undo-protections")[0]["undone_deletions"]
    assert run(cluster, "backup", "run", repository, "--full", "--keep", "0s").code == 0
    assert run(cluster, "export", "--parquet", copy).code == 0

    with duckdb.connect() as database:
        rows = database.execute("select t::text from read_parquet(?) t", [f"{copy}/*/*.parquet"]).fetchall()
    for value in (WORD, *kept):
        directories = {file.parent for file in files_with_word(cluster, value)}
        found = len(directories), backup_has_word(repository, value), value.decode() in repr(rows)
        assert found == ((3, True, True) if value in kept else (0, False, False))
    assert (undone["kind"], len(undone["fields"])) == ("erase_fields", 4)
    assert restore("whole")[1] == restore("split", "--split", "2")[1] == COMPACT_ROWS
    cluster.stop()
    assert_restorable(make_cluster(nodes=1, name="restored"), repository, expected)


def assert_restorable(restored: RealCluster, repository: Path, expected: list) -> None:
    program = [sys.executable, "-m", "rewind_node", "restore", str(repository), "--no-retention"]
    subprocess.run([*program, "--data-dir", str(restored.nodes[0].directory)], check=True, capture_output=True)
    with rewind.connect(restored.serve().url, timeout=60) as store:
        assert contents(store) == expected
        assert {context.max_events for context in store.contexts()} == {None}
        assert run(restored, "deletions", "--wait").code == 0


@pytest.mark.parametrize("version", ["0.1.0", "0.2.0", "0.3.0"])
def test_events_that_a_released_version_wrote_leave_all_files_after_the_upgrade(make_cluster, tmp_path, version):
    """The archives have the directories of three nodes of that version, which were stopped once and killed later.

    The word is in the streams `erased`, `truncated` and `deleted`, and in the context `doomed`, deleted after 0.1.0.
    """
    with tarfile.open(Path(__file__).parent / "released" / f"{version}.tar.xz") as archive:
        archive.extractall(tmp_path / "cluster")  # noqa: S202 - The archive is our own.
    cluster = make_cluster(partitions=2, program=(*python_with("rewind_node"), "-c", NODE_WITH_SHORT_DELAYS))
    assert len(files_with_word(cluster)) >= 3

    def erase() -> bool:
        with suppress(rewind.InvalidArgument):
            return bool(store.erase("erased", versions=[1, 2, 3]))
        return False

    with rewind.connect(cluster.serve().url, timeout=60) as store:
        until(erase, "the feature level allows deletions")
        store.truncate_stream("truncated", before=4)
        store.delete_stream("deleted")
        if version == "0.1.0":
            store.delete_context("doomed")
        assert run(cluster, "settings", "defrag-every", "1s").code == 0

        assert run(cluster, "deletions", "--wait").code == 0

        assert files_with_word(cluster) == []
        assert [each[:4] for each in contents(store) if not each[2].startswith("$")] == [
            *[("erased", number, "Secret", b"") for number in (1, 2, 3)],
            *[
                (stream, number, "Public", b"stays")
                for stream, number in (("erased", 4), ("kept", 1), ("truncated", 4))
            ],
        ]


@pytest.mark.parametrize(("table", "byte", "bit"), [("positions", -1, 6), ("pieces", -1, 6), ("pieces", 1, 1)])
def test_a_corrupt_key_that_no_reader_needs_does_not_keep_deleted_data_on_the_disk(make_cluster, table, byte, bit):
    cluster = make_cluster(nodes=1, partitions=1, program=(*python_with("rewind_node"), "-c", NODE_WITH_SHORT_DELAYS))
    with rewind.connect(cluster.serve().url, timeout=60) as store:
        store.append("first", NewEvent("Tagged", b"", tags=["any"]))
        for number in range(60):
            store.append(f"stream-{number}", NewEvent("Public", bytes(14_000)))
        for _ in range(100):  # The positions then have several blocks.
            store.append("small", NewEvent("Small", b""))
        until(lambda: cluster.status()["level"] >= COMPACT_ROWS, "the cluster has its level")
    cluster.stop()
    file = cluster.nodes[0].directory / "shard-0" / "data.mdb"
    with closing(LmdbEngine.open(file.parent)) as engine:
        key, _ = engine.run(table, b"", 32 if table == "pieces" else 2)[-1]
    corrupt = bytearray(key)
    corrupt[byte] ^= 1 << bit
    # LMDB stores the key's length before it. That distinguishes it from the copy that ends a piece's value.
    prefix, data = len(key).to_bytes(2, sys.byteorder), file.read_bytes()
    assert prefix + key in data
    file.write_bytes(data.replace(prefix + key, prefix + corrupt))

    with rewind.connect(cluster.serve().url, timeout=60) as store:
        assert run(cluster, "settings", "defrag-every", "1s").code == 0
        store.append("erased", NewEvent("Secret", WORD))
        assert files_with_word(cluster)
        store.erase("erased", versions=[1])

        until(lambda: not stages(store), "the deleted data is gone", limit_s=GONE_MAX_S)

        assert files_with_word(cluster) == []
        assert sum(event.type == "Public" for event in store.read_all()) == 60


def test_a_full_disk_takes_appends_again_after_a_deletion_and_shrinks_once_it_has_room(make_cluster, mount):
    cluster = make_cluster(nodes=1, partitions=1)
    node = cluster.nodes[0]
    mount(node.directory, size=96 << 20)
    (filler := node.directory / "filler").write_bytes(bytes(56 << 20))
    data_file = node.directory / "shard-0" / "data.mdb"

    def fill(*stores: rewind.Store) -> int:
        """Append to the stores in turn until the disk is full, and return the number of events."""
        for number in count():
            try:
                stores[number % len(stores)].append(
                    f"stream-{number % 7}", NewEvent("Happened", bytes(60_000)), timeout=2
                )
            except rewind.StorageFull:
                return number
        raise AssertionError

    def takes_appends() -> bool:
        with suppress(rewind.StorageFull):
            return bool(store.append("probe", NewEvent("Happened", b""), timeout=2))
        return False

    with rewind.connect(cluster.serve().url, timeout=60) as store:
        assert run(cluster, "settings", "defrag-every", "1s").code == 0
        for name in ("first", "second"):
            store.create_context(name)
        with store.with_context("first") as first, store.with_context("second") as second:
            first.append("secret", NewEvent("Secret", WORD))
            written = fill(store, first)
            assert files_with_word(cluster)
            store.delete_context("first")
            until(lambda: stages(store) == {("no-space", (node.name,))}, "the node lacks room", limit_s=GONE_MAX_S)
            until(takes_appends, "the freed pages are used")
            assert fill(second) > 0.4 * written
        assert any("no room to remove deleted data" in line for line in store.status()["notes"])
        full_bytes = data_file.stat().st_size

        store.delete_context("second")
        filler.unlink()

        assert run(cluster, "deletions", "--wait").code == 0
    assert data_file.stat().st_size < 0.6 * full_bytes
    assert files_with_word(cluster) == []


def test_deletions_on_a_full_disk_keep_rows_compressed_although_the_setting_is_off(make_cluster, mount):
    cluster = make_cluster(nodes=1, partitions=1, program=(*python_with("rewind_node"), "-c", NODE_WITH_SHORT_DELAYS))
    node = cluster.nodes[0]
    mount(node.directory, size=30 << 20)
    probes = (b"probe %d " % number * 10 for number in count())

    def compresses() -> bool:
        store.append("probe", NewEvent("Probe", (part := next(probes)) * 10))
        return not any(part in file.read_bytes() for file in (node.directory / "shard-0").iterdir())

    with rewind.connect(cluster.serve().url, timeout=60) as store:
        assert not compresses()
        for setting in (("compression", "zstd"), ("defrag-every", "1s")):
            assert run(cluster, "settings", *setting).code == 0
        # Events that come before the node's next maintenance stay plain, and would leave no room for a second copy.
        until(compresses, "the node follows the setting")
        for _ in range(150):  # Uncompressed they would fill the disk, and the deletion rewrites them all.
            store.append("doomed", NewEvent("Secret", WORD * 9))
            store.append("kept", NewEvent("Public", b"stays " * 10_000))
            store.append("doomed", NewEvent("Secret", WORD * 9))
            store.append("kept", NewEvent("Public", b"stays " * 20_000))
        assert files_with_word(cluster)
        assert run(cluster, "settings", "compression", "off").code == 0
        space = os.statvfs(node.directory)
        (filler := node.directory / "filler").write_bytes(bytes(space.f_bavail * space.f_frsize - (4 << 20)))
        until(lambda: "disk space" in (readiness_problem(node) or ""), "the disk is full")

        store.delete_stream("doomed")
        until(lambda: stages(store) == {("no-space", (node.name,))}, "the log is compacted", limit_s=GONE_MAX_S)
        filler.unlink()

        assert run(cluster, "deletions", "--wait").code == 0
        assert sum(event.data.count(b"stays") for event in store.read("kept")) == 150 * 30_000
    assert files_with_word(cluster) == []


def test_turning_compression_on_compresses_the_old_events_without_a_deletion(make_cluster):
    cluster = make_cluster(nodes=1, partitions=1).serve()
    with rewind.connect(cluster.url, timeout=60) as store:
        store.append("old", NewEvent("Public", WORD * 100))

    def forms():
        found = command("dump", cluster.nodes[0].directory, "--search", WORD.decode(), program=execute).out
        return {row["compressed"] for row in map(json.loads, found.splitlines()) if row["kind"] == "match"}

    assert forms() == {False}

    for setting in (("defrag-every", "1s"), ("compression", "zstd")):
        assert run(cluster, "settings", *setting).code == 0

    until(lambda: True in forms(), "the old event is compressed")
