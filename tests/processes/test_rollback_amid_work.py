"""The last release opens a store whose node was killed in a merge or a compaction, and this one takes it back."""

import re
import signal
import subprocess
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest
import real_nodes
from fork_server import python_with
from real_nodes.last_release import last_release, source_of
from real_nodes.releases import RELEASES
from waiting import until

import rewind
from rewind_node.storage.engine.lmdb_engine import LmdbEngine
from rewind_node.storage.log.store import NodeStore
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import LocalCluster

pytestmark = [pytest.mark.processes, pytest.mark.slow]

EVENT = rewind.NewEvent("Placed", b"{}")
SECRET = b"a secret to be erased"


def killed_in(moment):
    return [*python_with("rewind_node"), str(Path(real_nodes.__path__[0]) / "killed_in_background_work.py"), moment]


@pytest.fixture
def serving(tmp_path):
    port_base = free_port_base(1)

    @contextmanager
    def serve(program, timeout=60):
        with LocalCluster(tmp_path, nodes=1, partitions=1, port_base=port_base, program=program) as cluster:
            cluster.start()
            cluster.wait_ready()
            with rewind.connect(cluster.servers, timeout=timeout) as store:
                yield cluster.nodes[0], store

    return serve


def test_the_last_release_serves_every_stream_after_a_kill_amid_merges(serving, tmp_path):
    acknowledged = {}
    with serving(killed_in("merge"), timeout=3) as (node, store):
        for number in count():
            streams = [f"s{each}" for each in range(500 if number < 6 else 10)]
            with suppress(rewind.Unavailable, rewind.OutcomeUnknown):
                store.append_many([(stream, EVENT, rewind.ANY) for stream in streams])
                acknowledged |= {stream: acknowledged.get(stream, 0) + 1 for stream in streams}
            if node.exit_code() is not None:
                break
        assert node.exit_code() == -signal.SIGKILL

    for program in last_release(tmp_path / "release"), killed_in("never"):
        with serving(program) as (node, store):
            versions = {stream: [event.version for event in store.read(stream)] for stream in acknowledged}
            assert all(found == list(range(1, len(found) + 1)) for found in versions.values())
            assert all(len(versions[stream]) >= last for stream, last in acknowledged.items())
    assert "quarantine" not in node.log_file.read_text()


def kill_amid_a_pass(serving):
    with serving(killed_in("pass"), timeout=10) as (node, store):
        store.append("person", rewind.NewEvent("Placed", SECRET))
        for _ in range(60):
            store.append("kept", EVENT)
        with suppress(rewind.OutcomeUnknown):
            store.erase("person", [1])
        until(lambda: node.exit_code() == -signal.SIGKILL)
    return node


@pytest.mark.parametrize(("release", "goes_on"), [(None, True), ("0.11.0", True), ("0.10.0", False)])
def test_a_killed_pass_goes_on_unless_a_release_without_version_marks_has_run(serving, tmp_path, release, goes_on):
    node = kill_amid_a_pass(serving)
    if release:  # It commits, as each start does, but has no time to finish the pass.
        old = source_of(RELEASES[release], tmp_path / "release")
        script = "import sys, pathlib; from rewind_node.storage.engine.lmdb_engine import LmdbEngine as E; "
        script += "engine = E.open(pathlib.Path(sys.argv[1])); engine.commit_without_journal(); engine.close()"
        subprocess.run([*old[:-2], "-c", script, node.directory / "shard-0"], check=True)

    with serving(killed_in("never")) as (node, store):
        until(lambda: [each.stage for each in store.deletions().waiting] == ["defrag"])

    first, second = map(int, re.findall(r"a pass begins at (\d+)", node.log_file.read_text()))
    assert (first, second > 20) == (0, goes_on)
    with closing(LmdbEngine.open(node.directory / "shard-0")) as engine:
        log = NodeStore(engine)
        assert not any(SECRET in entry for entry in log.scan_entries(1, 1, log.last_index(1)))


def test_the_last_release_finishes_a_killed_pass(serving, tmp_path):
    kill_amid_a_pass(serving)

    with serving(last_release(tmp_path / "release")) as (_, store):
        until(lambda: [each.stage for each in store.deletions().waiting] == ["defrag"])
        assert len(list(store.read("kept"))) == 60
