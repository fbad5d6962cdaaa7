"""Real clusters, backed up under load and faults, and restored: applications see the same as before."""

import json
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from long_runs import scaled
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.keyed_cluster import KeyedCluster, command, key_command
from real_nodes.program import flags_of
from real_nodes.s3_server import BUCKET
from waiting import until

import rewind
from rewind import NewEvent
from rewind_cluster.clock import microseconds
from rewind_cluster.util.formatting import EPOCH, MICROSECOND
from rewind_node.storage.data_directory import DataDirectory
from rewind_node.testing import MemoryCluster
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM
from rewind_node.tools.local.parent_death import dying_with_this_process
from rewind_node.tools.restore.state import read_progress

pytestmark = pytest.mark.processes

KILLS = scaled(8)
S3_URL = f"s3://{BUCKET}/restore"


class Load(threading.Thread):
    """A writer that appends a cause, and then its effect in another partition."""

    def __init__(self, store):
        super().__init__(daemon=True)
        self.store, self.acknowledged, self.going = store, [], True

    def run(self):
        for number in count():
            cause = f"cause-{number}"
            names = (f"effect-{number}/{suffix}" for suffix in count())
            effect = next(name for name in names if self.store.partition_of(name) != self.store.partition_of(cause))
            for stream in (cause, effect):
                self.store.append(stream, NewEvent("Happened", stream.encode()), expected=rewind.NO_STREAM)
                self.acknowledged.append(stream)
            if not self.going:
                return
            time.sleep(0.01)  # leaves the processor to the nodes

    def go_on(self, appends=10):
        goal = len(self.acknowledged) + appends
        until(lambda: len(self.acknowledged) >= goal, f"{appends} more appends are acknowledged")


@contextmanager
def load_on(store) -> Iterator[Load]:
    load = Load(store)
    load.start()
    try:
        yield load
    finally:
        load.going = False
        load.join()


@contextmanager
def background(*words, **options) -> Iterator[subprocess.Popen]:
    """Run a program until the block ends."""
    with subprocess.Popen(dying_with_this_process(list(map(str, words))), text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def restore(url, cluster: RealCluster, *flags) -> list[dict[str, Any]]:
    """Restore each node with the flags that it will run with, and return the results."""
    results = []
    for node in cluster.nodes:
        words = [*PROGRAM, "restore", url, "--json", *flags, *cluster._flags(node)]
        done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        results.append(json.loads(done.stdout))
    return results


def connect(cluster, credentials="") -> rewind.Store:
    return rewind.connect(cluster.url, credentials=str(credentials), timeout=WAIT_MAX_S)


def events_of(store) -> list[rewind.Event]:
    return sorted(store.read_all(), key=lambda event: (event.partition, event.position))


def everything(cluster: KeyedCluster) -> dict[str, Any]:
    """Return all that applications and operators have stored."""
    audit_log = cluster.admin("--json", "user", "log").splitlines()
    seen = {
        "audit log": [line for line in audit_log if "is secure" not in line],  # Each cluster logs that for itself.
        "tokens": cluster.admin("token", "list"),
        "settings": cluster.admin("settings"),
    }
    with connect(cluster, cluster.key) as store:
        for context in store.contexts():
            with store.with_context(context.name) as each:
                groups = {group.name: list(each.parked(group.name)) for group in each.groups()}
                seen[context.name] = {
                    "kind": context,
                    "events": events_of(each),
                    "marks": each.marks(),
                    "groups": groups,
                }
    return seen


class Source(NamedTuple):
    """A cluster that is gone, with its backups. `early`: a recovery point under load, and the appends before it."""

    directory: Path
    key: Path
    backup_key: Path
    user_file: Path
    seen: dict[str, Any]
    checkpoint: str
    early: tuple[str, list[str]]


def fill(cluster: KeyedCluster, store) -> None:
    cluster.admin("token", "add", "grafana")
    cluster.admin("settings", "replace-after", "77m")
    for name, ordered in (("deleted", False), ("orders", True)):
        store.create_context(name, ordered)
        with store.with_context(name) as context:
            for number in range(1, 6):
                context.append_many(
                    [(f"{{a}}order-{number}", NewEvent("Placed", b"{}"), rewind.ANY)], marks={"{a}feed": number}
                )
    store.delete_context("deleted")
    with store.with_context("orders") as orders, orders.group("mailer") as group:
        deliveries = iter(group)
        next(deliveries).park("no address")
        next(deliveries).ack()


@pytest.fixture(scope="module")
def source(tmp_path_factory, s3_server) -> Iterator[Source]:
    """Back up to a directory and to S3, under load, while a leader is killed and a node is replaced."""
    home = tmp_path_factory.mktemp("source")
    (directory := home / "repository").mkdir()
    backup_key = key_command(home / "backup.key")

    def back_up() -> str:
        runs = [
            cluster.admin("--json", "backup", "run", url, "--backup-key", backup_key) for url in (directory, S3_URL)
        ]
        return json.loads(runs[0])["until"]

    with pytest.MonkeyPatch.context() as monkeypatch, KeyedCluster(home) as cluster:
        s3_server.use(monkeypatch)
        cluster.serve().wait_secure()
        user_file = cluster.user("shop", "--read", "*", "--append", "default")
        with connect(cluster, cluster.key) as store:
            fill(cluster, store)
            with load_on(store) as load:
                load.go_on()
                cluster.kill(killed := cluster.leader(1))
                before = list(load.acknowledged)
                early = back_up(), before
                killed.directory = home / "new-disk"  # so it joins as a new node, and all its replicas are copied
                cluster.start_node(killed)
                while (
                    "all is well"
                    not in command("--servers", cluster.servers, "--credentials", cluster.key, "status").out
                ):
                    load.go_on(50)
                    back_up()
                with store.subscribe() as subscription:
                    assert len(subscription.poll(5, WAIT_MAX_S)) > 0
                    checkpoint = subscription.checkpoint
            seen = everything(cluster)
            back_up()
        cluster.kill_all()
        yield Source(directory, cluster.key, backup_key, user_file, seen, checkpoint, early)


@contextmanager
def new_cluster(source: Source, directory: Path, nodes: int) -> Iterator[KeyedCluster]:
    directory.mkdir()
    with KeyedCluster(directory, nodes) as cluster:
        cluster.key.write_text(source.key.read_text())
        cluster._partitions = 7  # ignored
        yield cluster


def test_three_nodes_come_back_from_s3_and_are_backed_up_and_restored_in_turn(source: Source, tmp_path: Path):
    key = ("--backup-key", source.backup_key)
    with new_cluster(source, tmp_path / "second", 3) as second:
        first_id = restore(S3_URL, second, *key)[0]["source_cluster"]
        assert everything(second.serve()) == source.seen
        with connect(second, source.user_file) as store:
            assert store.append("cause-0", NewEvent("Again", b""), expected=1).version == 2
            with store.subscribe(after=source.checkpoint) as subscription:
                assert subscription.poll(1, WAIT_MAX_S)
            rest = sorted(store.read_all(after=source.checkpoint))
        status = json.loads(second.admin("status", "--json"))
        assert (status["origin"]["kind"], status["origin"]["source_cluster"]) == ("restore", first_id)
        seen = everything(second)
        second.admin("backup", "run", S3_URL, *key)
        second.kill_all()

    with new_cluster(source, tmp_path / "third", 1) as third:
        refused = subprocess.run(
            [*PROGRAM, "restore", S3_URL, "--cluster", first_id, "--data-dir", tmp_path / "x"],
            capture_output=True,
            check=False,
        )
        assert (refused.returncode, status["cluster_id"].encode() in refused.stderr) == (2, True)
        restore(S3_URL, third, "--cluster", status["cluster_id"], *key)
        assert everything(third.serve()) == seen
        with connect(third, source.user_file) as store:
            assert sorted(store.read_all(after=source.checkpoint)) == rest
    assert 0 < len(rest) <= len(source.seen["default"]["events"])


def test_four_seeds_take_shares_and_have_all_replicas_from_the_start(source: Source, tmp_path: Path):
    with new_cluster(source, tmp_path / "four", 4) as cluster:
        results = restore(source.directory, cluster, "--backup-key", source.backup_key)
        cluster.serve()
        rows = json.loads(cluster.admin("status", "--json"))["partitions"][1:]

        assert [result["restored"] for result in results] == [[0, 1, 2], [0, 1, 2], [0, 1], [0, 2]]
        voters = [sorted(each["node"] for each in row["replicas"] if each["role"] != "learner") for row in rows]
        assert voters == [["n1", "n2", "n3"], ["n1", "n2", "n4"]]
        assert everything(cluster) == source.seen


def test_an_earlier_time_has_all_that_was_acknowledged_and_no_effect_without_its_cause(source: Source, tmp_path: Path):
    early, acknowledged = source.early
    early_us = (datetime.fromisoformat(early) - EPOCH) // MICROSECOND
    all_events = source.seen["default"]["events"]
    with new_cluster(source, tmp_path / "one", 1) as cluster:
        restore(source.directory, cluster, "--backup-key", source.backup_key, "--until", early)
        with connect(cluster.serve(), cluster.key) as store:
            events = events_of(store)
            assert (store.status()["origin"]["time"], store.status()["backup"]) == (early, None)

    streams = {event.stream for event in events}
    assert events == [event for event in all_events if microseconds(event.timestamp) <= early_us] != all_events
    assert set(acknowledged) <= streams
    assert {stream.replace("effect", "cause").partition("/")[0] for stream in streams} <= streams


def stored(directory: Path) -> tuple[Any, ...]:
    """Return a directory's totals, and the last entry and applied index of each log."""
    with closing(DataDirectory.open(directory)) as opened:
        store = opened.store
        ends = [(store.entry(p, store.last_index(p)), store.known_state(p).applied) for p in store.partitions()]
        return read_progress(store), ends


def test_a_restore_that_is_killed_at_random_moments_resumes(tmp_path: Path, start_program):
    source, repository = random.Random(KILLS), tmp_path / "repository"
    repository.mkdir()
    with MemoryCluster(partitions=4) as memory, connect(memory) as store:
        for _ in range(3):  # 60 MB, for several commits
            appends = [
                store.submit(f"order-{n % 3000}", NewEvent("Placed", source.randbytes(4000))) for n in range(5000)
            ]
            assert all(append.result() for append in appends)
            assert command("--servers", memory.url, "backup", "run", repository).code == 0
        events = events_of(store)

    def run(directory: Path, kill_after_s: float | None) -> tuple[int, float]:
        """Restore, and return the exit code and the duration. Both count from its first line of progress."""
        with background(*PROGRAM, "restore", repository, "--data-dir", directory, stderr=subprocess.PIPE) as process:
            assert "restoring" in process.stderr.readline()
            began = time.monotonic()
            with suppress(subprocess.TimeoutExpired):
                process.wait(kill_after_s)
        return process.returncode, time.monotonic() - began

    code, whole_s = run(tmp_path / "whole", None)
    assert code == 0
    directory, kills = tmp_path / "killed", 0
    while kills < KILLS:
        shutil.rmtree(directory, ignore_errors=True)
        while code := run(directory, source.uniform(0, whole_s) * source.choice((0.3, 0.8)) if kills < KILLS else None)[
            0
        ]:
            assert code == -signal.SIGKILL
            kills += 1
        assert stored(directory) == stored(tmp_path / "whole")

    base = free_port_base(1)
    start_program(*flags_of(base, directory)).wait_until(None)
    with rewind.connect(f"rewind://127.0.0.1:{base}", timeout=WAIT_MAX_S) as store:
        assert events_of(store) == events
        assert list(store.read("order-7")) == [event for event in events if event.stream == "order-7"]
        assert len(list(store.streams())) == 3000


def consume(source, events: list[rewind.Event], goal: int) -> None:
    """Take events from a subscription or a group until there are `goal` of them."""

    def has_enough() -> bool:
        for item in source.poll(goal - len(events), 0.1):
            events.append(getattr(item, "event", item))
            assert isinstance(item, rewind.Event) or item.ack()
        return len(events) >= goal

    until(has_enough, f"{goal} events have arrived")


def test_a_switch_to_split_standbys_gives_subscribers_and_groups_each_event_once(make_cluster, tmp_path: Path):
    old, new, repository = make_cluster(name="old").serve(), make_cluster(name="new"), tmp_path / "repository"
    repository.mkdir()
    backup = ("--servers", old.servers, "--timeout", WAIT_MAX_S, "--json", "backup", "run", repository)
    subscribed, in_order, delivered = [], [], []
    assert command(*backup).code == 0

    with ExitStack() as stack:
        repeated = stack.enter_context(background(sys.executable, "-m", "rewind", *backup, "--every", "1s"))
        follow = (*PROGRAM, "restore", repository, "--follow", "--split", 4, "--json")
        standbys = [stack.enter_context(background(*follow, *new._flags(n), stdout=subprocess.PIPE)) for n in new.nodes]
        with (
            connect(old) as store,
            load_on(store) as load,
            store.subscribe() as subscription,
            store.subscribe(ordered=True) as ordered,
            store.group("g") as group,
        ):
            partitions = len({store.partition_of(f"s{number}") for number in range(2000)})
            for standby in standbys:  # each applies at least three recovery points with new events
                counts = set()
                while len(counts) < 4:
                    counts.add(json.loads(standby.stdout.readline())["events"])
            consume(subscription, subscribed, len(load.acknowledged) // 2)
            consume(group, delivered, len(load.acknowledged) // 3)
            consume(ordered, in_order, len(load.acknowledged) // 4)
            checkpoint, ordered_checkpoint = subscription.checkpoint, ordered.checkpoint
        repeated.terminate()
        point = json.loads(command(*backup).out)
        old.stop()
        for standby in standbys:
            standby.terminate()
        assert [process.wait(WAIT_MAX_S) for process in (repeated, *standbys)] == [0] * 4
    results = restore(repository, new, "--split", 4, "--cluster", point["cluster_id"], "--until", point["until"])

    with connect(new.serve()) as store:
        store.append("after-the-switch", NewEvent("Happened", b""))
        streams = sorted([*load.acknowledged, "after-the-switch"])
        with store.subscribe(after=checkpoint) as subscription, store.group("g") as group:
            consume(subscription, subscribed, len(streams))
            consume(group, delivered, len(streams))
        with store.subscribe(after=ordered_checkpoint, ordered=True) as ordered:
            consume(ordered, in_order, len(streams))
        assert len({store.partition_of(f"s{number}") for number in range(2000)}) == results[0]["partitions"]

    assert {(result["partitions"], result["events"]) for result in results} == {(4 * partitions, len(streams) - 1)}
    assert [event.stream for event in in_order] == [*load.acknowledged, "after-the-switch"]
    assert sorted(event.stream for event in subscribed) == streams
    assert sorted(event.stream for event in delivered) == streams
