import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest
from node_cores.http_api import WAIT_MAX_S, application, request, snapshot
from starlette.types import ASGIApp
from waiting import until

from rewind_node.admin.process import RESTART_INTERVAL_S, AdminProcess, bind, snapshot_when_removed
from rewind_node.admin.routes import State
from rewind_node.exits import AddressUnavailableError


def answer(app: ASGIApp, path: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    """Return what an ASGI application answers: the status and the body."""
    return asyncio.run(request(app, path, method, **headers))[:2]


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def state(clock: Clock) -> State:
    return State(clock)


@pytest.fixture
def app(state: State) -> ASGIApp:
    return application(state)


def test_a_node_that_has_not_reported_is_neither_alive_nor_ready(app: ASGIApp) -> None:
    for path in ("/livez", "/readyz"):
        assert answer(app, path) == (503, "the node has not reported yet\n")
    assert answer(app, "/api/status")[0] == 503


def test_a_node_that_serves_is_alive_and_ready(app: ASGIApp, state: State) -> None:
    state.take(snapshot())

    assert answer(app, "/livez") == answer(app, "/readyz") == (200, "ok\n")


def test_a_node_that_does_not_serve_is_alive_and_says_what_it_waits_for(app: ASGIApp, state: State) -> None:
    state.take(snapshot(reasons=("partition 1 has no leader", "partition 2 has no leader")))

    assert answer(app, "/livez")[0] == 200
    assert answer(app, "/readyz") == (503, "partition 1 has no leader\npartition 2 has no leader\n")


def test_a_vanished_peer_fails_only_the_probe_that_asks_about_peers(app: ASGIApp, state: State) -> None:
    state.take(snapshot())
    before = answer(app, "/readyz?peers")
    state.take({**snapshot(), "vanished": ["node n2 has vanished"]})

    assert before == answer(app, "/readyz") == answer(app, "/livez") == (200, "ok\n")
    assert answer(app, "/readyz?peers") == answer(app, "/readyz?peers=1") == (503, "node n2 has vanished\n")


def test_a_removed_node_that_waits_is_alive_and_serves_nothing(app: ASGIApp, state: State) -> None:
    state.take(snapshot())
    state.take(snapshot_when_removed("it was removed"))

    assert answer(app, "/livez") == (200, "ok\n")
    assert "rewind_ready 0.0" in answer(app, "/metrics")[1]
    for path in ("/readyz", "/readyz?peers", "/api/status", "/api/contexts", "/api/streams?context=default"):
        code, body = answer(app, path)
        assert (code, "it was removed" in body) == (503, True), path


def test_a_loop_that_hangs_is_noticed_after_five_seconds(app: ASGIApp, state: State, clock: Clock) -> None:
    state.take(snapshot())

    clock.now_s += 5.0
    before = answer(app, "/livez")
    clock.now_s += 0.1
    after = answer(app, "/livez")

    assert before[0] == 200
    assert after == (503, "the node's loop has not reported for 5.1 s\n")
    assert answer(app, "/readyz") == after


def test_the_status_is_served_with_its_age(app: ASGIApp, state: State, clock: Clock) -> None:
    state.take(snapshot(nodes=[{"name": "n1"}]))
    clock.now_s += 1.5

    code, body = answer(app, "/api/status")

    assert code == 200
    assert json.loads(body) == {"cluster_id": "c1", "nodes": [{"name": "n1"}], "partitions": [], "age_ms": 1500}


def test_a_stale_status_is_served_with_an_error(app: ASGIApp, state: State, clock: Clock) -> None:
    state.take(snapshot())
    clock.now_s += 60

    code, body = answer(app, "/api/status")

    assert code == 503
    assert json.loads(body)["cluster_id"] == "c1"
    assert "has not reported for 60.0 s" in json.loads(body)["error"]


def test_metrics_are_the_node_s_and_its_process_s(app: ASGIApp, state: State) -> None:
    state.take(snapshot())

    code, body = answer(app, "/metrics")

    assert code == 200
    assert "rewind_ready 1.0" in body
    assert "rewind_events_appended_total 0.0" in body
    assert "rewind_process_resident_memory_bytes" in body


def test_the_dashboard_is_one_small_page_that_loads_nothing_and_makes_no_markup_of_text(app: ASGIApp) -> None:
    code, body, headers = asyncio.run(request(app, "/"))

    assert code == 200
    assert len(body.encode()) < 120_000
    assert not re.search(r'src=|href="(?!#|data:)|url\(|@import|HTML', body)
    assert headers["content-security-policy"].startswith("default-src 'none'")
    assert "unsafe" not in headers["content-security-policy"]
    assert headers["content-security-policy"] != asyncio.run(request(app, "/")).headers["content-security-policy"]


NODES = [
    {"address": "10.0.0.1:7070", "peer_address": "a.db.example:7071", "http_address": "Rewind.example:80"},
    {"address": "[fd00::1]:7070", "peer_address": "[fd00::1]:7071", "http_address": "[fd00::1]:7072"},
]


@pytest.mark.parametrize("host", ["elsewhere.example", "elsewhere.example:7072", "10.0.0.1.elsewhere.example."])
def test_a_page_on_the_internet_cannot_read_the_status_under_its_own_name(
    app: ASGIApp, state: State, host: str
) -> None:
    state.take(snapshot(nodes=NODES))

    code, body = answer(app, "/api/status", host=host)

    assert code == 421
    assert json.loads(body).keys() == {"error"}
    assert "--http-advertise" in body


@pytest.mark.parametrize("host", ["elsewhere.example", ""])
def test_supervisors_are_answered_under_any_name(app: ASGIApp, state: State, host: str) -> None:
    state.take(snapshot(nodes=NODES))

    for path in ("/livez", "/readyz", "/metrics", "/"):
        assert answer(app, path, host=host)[0] == 200


@pytest.mark.parametrize(
    "host",
    [
        *(
            "127.0.0.1:7072",
            "10.9.9.9",
            "[::1]:7072",
            "[::ffff:10.0.0.1]:80",
            "localhost:7072",
            "db1:7072",
            "a.b.internal",
        ),
        *("a.db.example", "rewind.example.", "REWIND.example:80", ""),
    ],
)
def test_the_status_is_served_under_every_host_name_of_the_cluster(app: ASGIApp, state: State, host: str) -> None:
    state.take(snapshot(nodes=NODES))

    assert answer(app, "/api/status", host=host)[0] == 200


def test_behind_a_proxy_that_speaks_tls_any_name_will_do(app: ASGIApp, state: State) -> None:
    state.take(snapshot(nodes=NODES))

    assert answer(app, "/api/status", host="dashboards.example", sec_fetch_site="same-origin")[0] == 200


def test_nothing_can_be_changed(app: ASGIApp) -> None:
    for path in ("/livez", "/readyz", "/metrics", "/api/status", "/"):
        assert answer(app, path, "POST")[0] == 405


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def get(port: int, path: str) -> tuple[int, str]:
    connection = HTTPConnection("127.0.0.1", port, timeout=WAIT_MAX_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def admin(port: int, clock: Clock) -> Iterator[AdminProcess]:
    with AdminProcess("127.0.0.1", port, now=clock, bind_timeout_s=0) as process:
        yield process


@pytest.mark.processes
def test_what_is_published_is_served(admin: AdminProcess, port: int) -> None:
    assert get(port, "/livez")[0] == 503

    assert admin.publish(snapshot(cluster_id="c2"))

    until(lambda: get(port, "/livez")[0] == 200)
    assert json.loads(get(port, "/api/status")[1])["cluster_id"] == "c2"


@pytest.mark.processes
def test_a_snapshot_larger_than_the_pipe_arrives_in_pieces(admin: AdminProcess, port: int) -> None:
    large = "x" * 3_000_000

    assert admin.publish(snapshot(cluster_id=large))
    until(admin._flush)

    until(lambda: get(port, "/livez")[0] == 200)
    assert json.loads(get(port, "/api/status")[1])["cluster_id"] == large


@pytest.mark.processes
def test_a_process_that_does_not_read_costs_snapshots_and_no_time(admin: AdminProcess, port: int) -> None:
    assert get(port, "/livez")[0] == 503
    assert admin.pid is not None
    os.kill(admin.pid, signal.SIGSTOP)
    large = snapshot(cluster_id="x" * 300_000)

    taken = [admin.publish(large) for _ in range(20)]
    os.kill(admin.pid, signal.SIGCONT)

    assert taken[0]
    assert not taken[-1]
    until(lambda: admin.publish(snapshot(cluster_id="last")))
    until(lambda: '"cluster_id":"last"' in get(port, "/api/status")[1])


@pytest.mark.processes
def test_a_process_that_died_is_started_again_but_not_at_once(admin: AdminProcess, port: int, clock: Clock) -> None:
    first = admin.pid
    assert first is not None
    os.kill(first, signal.SIGKILL)
    until(lambda: not admin.publish(snapshot()) and admin.pid is None)

    at_once = admin.publish(snapshot())
    clock.now_s += RESTART_INTERVAL_S
    later = admin.publish(snapshot())

    assert not at_once
    assert later
    assert admin.pid not in (None, first)
    until(lambda: get(port, "/livez")[0] == 200)


@pytest.mark.processes
def test_a_program_that_cannot_be_started_does_not_hurt_the_loop(port: int) -> None:
    with AdminProcess("127.0.0.1", port, program=["/none"], bind_timeout_s=0) as admin:
        assert not admin.publish(snapshot())


@pytest.mark.processes
def test_a_snapshot_that_cannot_be_packed_does_not_hurt_the_loop(admin: AdminProcess) -> None:
    assert not admin.publish({"ready": object()})
    assert admin.publish(snapshot())


@pytest.mark.processes
def test_signals_for_the_node_leave_its_admin_process_alone(admin: AdminProcess, port: int) -> None:
    assert get(port, "/livez")[0] == 503
    pid = admin.pid
    assert pid is not None

    os.kill(pid, signal.SIGTERM)
    os.kill(pid, signal.SIGINT)

    admin.publish(snapshot())
    until(lambda: get(port, "/livez")[0] == 200)
    assert admin.pid == pid


@pytest.mark.processes
def test_closing_frees_the_address(port: int) -> None:
    AdminProcess("127.0.0.1", port, bind_timeout_s=0).close()

    bind(f"127.0.0.1:{port}", 0).close()


def test_an_address_in_use_is_reported_before_anything_is_started(port: int) -> None:
    with (
        socket.create_server(("127.0.0.1", port)),
        pytest.raises(AddressUnavailableError, match=f"127.0.0.1:{port} is in use"),
    ):
        AdminProcess("127.0.0.1", port, bind_timeout_s=0)


@pytest.mark.processes
def test_the_admin_process_exits_when_its_node_is_killed(port: int, tmp_path: Path) -> None:
    program = tmp_path / "node.py"
    program.write_text(
        "import signal\nfrom rewind_node.admin.process import AdminProcess\n"
        f"admin = AdminProcess('127.0.0.1', {port})\nprint(admin.pid, flush=True)\nsignal.pause()\n"
    )
    with subprocess.Popen([sys.executable, str(program)], stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        node.stdout.readline()
        assert get(port, "/livez")[0] == 503
        node.kill()

    bind(f"127.0.0.1:{port}").close()  # within the bind timeout of a node's restart
