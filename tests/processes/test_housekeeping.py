"""Long-running programs go on through a hook's SIGHUP, and while nobody reads their output."""

import fcntl
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.error import HTTPError
from urllib.request import urlopen

import psycopg
import pytest
from node_storage.searching import files_with
from postgresql import postgresql_server
from real_nodes.cluster import WAIT_MAX_S, RealCluster
from real_nodes.keyed_cluster import command
from real_nodes.program import flags_of
from waiting import until

import rewind
from rewind_node.tools.local.demo import free_port_base
from rewind_node.tools.local.local_cluster import PROGRAM

pytestmark = pytest.mark.processes

REWIND = sys.executable, "-P", "-c", "from rewind.cli import main; main()"
IN_A_TERMINAL = """
import os, signal
from rewind_cluster.util.signals import ignoring_hangups
signal.signal(signal.SIGHUP, signal.SIG_DFL)
os.login_tty(os.openpty()[1])
with ignoring_hangups():
    signal.raise_signal(signal.SIGHUP)
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with RealCluster(tmp_path_factory.mktemp("one"), nodes=1, partitions=1, port_base=free_port_base(1)) as cluster:
        yield cluster.serve()


@contextmanager
def unattended(*words):
    """Yield a process without a terminal, and the pipe of all its output, which is full already."""
    reading, writing = os.pipe()
    os.write(writing, b"\n" * fcntl.fcntl(writing, fcntl.F_GETPIPE_SZ))
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # It must not inherit `nohup`.
    process = subprocess.Popen(list(map(str, words)), stdout=writing, stderr=writing, start_new_session=True)
    signal.signal(signal.SIGHUP, before)
    os.close(writing)
    with process, open(reading) as output:  # noqa: PTH123 - a descriptor
        try:
            yield process, output
        finally:
            process.kill()


def check_goes_on(process, work):
    """Check that `work(name)` succeeds before, between and after two hangups of the process and its children."""
    for name in ("<first>", "<second>", "<third>"):
        is_done = work(name)
        until(lambda: process.poll() is not None or is_done(), f"the work on {name} is done")  # noqa: B023 - at once
        assert process.poll() is None
        os.killpg(process.pid, signal.SIGHUP)


def check_service(words, work):
    with unattended(*words) as (process, _):
        check_goes_on(process, work)
        process.terminate()
        assert process.wait(WAIT_MAX_S) == 0


def append(cluster, name):
    with rewind.connect(cluster.url, timeout=WAIT_MAX_S) as store:
        store.append("order", rewind.NewEvent("Noted", f'"{name}"'.encode()))


def answers(url):
    with suppress(OSError):
        try:
            with urlopen(url, timeout=WAIT_MAX_S):  # noqa: S310 - on loopback
                return True
        except HTTPError as refusal:
            refusal.close()
    return False


def test_a_node_goes_on(tmp_path):
    base = free_port_base(1)

    check_service(
        [*PROGRAM, "run", *flags_of(base, tmp_path / "data")],
        lambda _: lambda: answers(f"http://127.0.0.1:{base + 2}/readyz"),
    )


def test_a_development_cluster_goes_on():
    base = free_port_base(1)

    check_service(
        [*PROGRAM, "dev", "--nodes", 1, "--port-base", base],
        lambda _: lambda: answers(f"http://127.0.0.1:{base + 2}/readyz"),
    )


def test_a_gateway_goes_on(node):
    address = f"127.0.0.1:{free_port_base(1)}"

    check_service(
        [*REWIND, "--servers", node.servers, "gateway", "--listen", address],
        lambda _: lambda: answers(f"http://{address}/v1/version?stream=order"),
    )


def test_a_push_that_logs_failures_goes_on(node):
    bodies = []

    class Service(BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            self.send_response_only(422)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Service) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever).start()
        stack.callback(server.shutdown)
        check_service(
            [
                *REWIND,
                "--servers",
                node.servers,
                "group",
                "push",
                "mailer",
                f"http://127.0.0.1:{server.server_port}/",
                "--after=start",
            ],
            lambda name: append(node, f"push {name}") or (lambda: f"push {name}" in str(bodies)),
        )


def test_a_repeating_backup_goes_on(node, tmp_path):
    def work(name):
        before = set(tmp_path.rglob("*"))
        append(node, name)
        return lambda: any(path.is_file() for path in set(tmp_path.rglob("*")) - before)

    check_service([*REWIND, "--servers", node.servers, "backup", "run", tmp_path, "--every", "1s"], work)


def test_a_standby_goes_on(node, tmp_path):
    repository, standby = tmp_path / "repository", tmp_path / "standby"
    repository.mkdir()

    def work(name):
        append(node, f"standby {name}")
        assert command("--servers", node.servers, "--timeout", WAIT_MAX_S, "backup", "run", repository).code == 0
        return lambda: bool(files_with(f"standby {name}".encode(), standby))

    work("")
    check_service([*PROGRAM, "restore", repository, "--follow", "--data-dir", standby], work)


def test_a_following_import_goes_on_and_its_result_waits_for_its_reader(node):
    def work(name):
        database.execute("insert into events values (%s, 1, 'Noted')", [name])
        return lambda: store.version(name)

    with (
        postgresql_server() as server,
        psycopg.connect(server.url, autocommit=True) as database,
        rewind.connect(node.url, timeout=WAIT_MAX_S) as admin,
    ):
        store = admin.with_context(admin.create_context("moved").name)
        database.execute("create table events (stream text, version int, type text, position serial primary key)")
        words = "--context", "moved", "import", server.url, "--query", "select * from events", "--follow"
        with unattended(*REWIND, "--servers", node.servers, *words) as (process, output):
            check_goes_on(process, work)
            process.terminate()

            assert "verified: 3 rows" in output.read()
            assert process.wait() == 0


def test_in_a_terminal_a_hangup_still_ends_a_program():
    assert subprocess.run([sys.executable, "-c", IN_A_TERMINAL], check=False).returncode == -signal.SIGHUP
