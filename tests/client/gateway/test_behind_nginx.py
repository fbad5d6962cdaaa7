"""Two gateways behind nginx are killed in turn, and so is a leader."""

import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count, islice
from pathlib import Path

import pytest
from gateways.running import JSON, Caller, new
from long_runs import scaled
from real_nodes.cluster import RealCluster
from waiting import until

import rewind
from rewind_node.testing import MemoryCluster
from rewind_node.tools.local.demo import free_port_base

pytestmark = pytest.mark.processes

KILLS = scaled(4)
PAUSE_S = 0.01  # The writers leave most of the machine to the processes that start.
# Like many installations, this nginx repeats a POST at the other gateway when the first one fails.
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off; {setting}
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    upstream gateways {{ server 127.0.0.1:{1} max_fails=0; server 127.0.0.1:{2} max_fails=0; keepalive 8; }}
    server {{
        listen 127.0.0.1:{0};
        location / {{
            proxy_pass http://gateways;
            proxy_http_version 1.1;
            proxy_set_header Host $host;
            proxy_set_header Connection "";
            proxy_next_upstream error timeout non_idempotent;
        }}
    }}
}}
"""


def free_ports(number: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(number)]
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


@contextmanager
def running(*command: object, **options: object) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(list(map(str, command)), **options) as process:
        try:
            yield process
        finally:
            process.kill()


def nginx(folder: Path, ports: list[int], setting: str = ""):
    (folder / "nginx.conf").write_text(NGINX.format(*ports, setting=setting), "utf-8")
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    assert program, "install nginx"
    return running(program, "-p", folder, "-c", "nginx.conf", "-e", "stderr", stderr=subprocess.DEVNULL)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


def write(caller: Caller, name: str, written: list[str], stopping: threading.Event) -> None:
    """Append with a version or with a mark, and send each body until it has an answer."""
    for number in count():
        event, stream = new(number), f"{{{name}}}s"
        if name.startswith("version"):
            path, body = "/v1/append", {"stream": stream, "expected": number, "events": [event]}
        else:
            append = {"stream": stream, "any_version": True, "events": [event]}
            path, body = "/v1/append-many", {"appends": [append], "marks": {f"{{{name}}}m": number + 1}}
        status, answer = 500, b""
        while status >= 500:
            if stopping.wait(PAUSE_S) and not answer:
                return
            answer = b"unknown"
            with (
                suppress(OSError, http.client.HTTPException),
                closing(caller.send("POST", path, json.dumps(body), JSON)) as sent,
            ):
                response = sent.getresponse()
                answer, status = response.read() or answer, response.status
        assert status == 200 or json.loads(answer)["code"] == "StaleMark", answer
        written.append(event["id"])


def follow(caller: Caller, pages: list[list[str]], stopping: threading.Event) -> None:
    """Collect the event IDs of each page, and subscribe again after the last checkpoint whenever a response ends."""
    after = "now"
    while not stopping.wait(PAUSE_S):
        with (
            suppress(OSError, http.client.HTTPException),
            closing(caller.send("GET", "/v1/subscribe", after=after)) as sent,
            sent.getresponse() as response,
        ):
            for line in response:
                if line.startswith(b'data: {"events"') and line.endswith(b"\n"):
                    page = json.loads(line.removeprefix(b"data: "))
                    pages.append([event["id"] for event in page["events"]])
                    after = page["checkpoint"]


@pytest.mark.timeout(300 + 30 * KILLS)
def test_appends_take_effect_once_and_a_subscriber_gets_each_event_once_in_order(tmp_path, start):
    written, stopping = {name: [] for name in ("version-1", "version-2", "mark-1", "mark-2")}, threading.Event()
    pages, has_ended = [], threading.Event()

    def followed() -> list[str]:
        return [each for page in pages for each in page]

    def wait_for_progress() -> None:
        before, seen = {name: len(ids) for name, ids in written.items()}, len(followed())
        until(lambda: all(len(ids) > before[name] + 2 for name, ids in written.items()), "all writers go on")
        until(lambda: len(followed()) > seen, "the subscriber goes on")

    with RealCluster(tmp_path / "cluster", nodes=3, partitions=3, port_base=free_port_base(3)) as cluster:
        cluster.serve()
        ports = free_ports(3)
        url, words = f"http://127.0.0.1:{ports[0]}", ("--servers", cluster.servers, "gateway", "--listen")
        gateways = [start(*words, f"127.0.0.1:{port}") for port in ports[1:]]
        assert all(each.url() for each in gateways)
        with ThreadPoolExecutor(len(written) + 1) as pool, nginx(tmp_path, ports), ExitStack() as stack:
            stack.callback(has_ended.set)
            pool.submit(follow, Caller(url), pages, has_ended)
            until(lambda: bool(pages), "the subscriber has its first checkpoint")
            writers = [pool.submit(write, Caller(url), name, ids, stopping) for name, ids in written.items()]
            try:
                for kill in range(KILLS):
                    wait_for_progress()
                    gateways[kill % 2].close()
                    if kill == KILLS // 2:
                        cluster.kill(cluster.leader(1))
                    gateways[kill % 2] = start(*words, f"127.0.0.1:{ports[1 + kill % 2]}")
                    gateways[kill % 2].url()
                wait_for_progress()
            finally:
                stopping.set()
            assert [each.result() for each in writers] == [None] * len(writers)
            total = sum(map(len, written.values()))
            until(lambda: len(followed()) >= total, "the subscriber has all events")

        with rewind.connect(cluster.url, timeout=60) as store:
            assert {name: [str(event.id) for event in store.read(f"{{{name}}}s")] for name in written} == written
        tail = start("--servers", cluster.servers, "--json", "tail", "--ordered", "--after", "start")
        assert followed() == [json.loads(line)["id"] for line in islice(tail.process.stdout, total)]


def test_the_setting_in_the_manual_lets_the_checkpoint_of_many_partitions_pass(tmp_path, start):
    manual = (Path(__file__).parents[3] / "docs/operate/gateway.md").read_text("utf-8")
    (advised,), statuses = re.findall(r"`(large_client_header_buffers.*?)`", manual), []
    with MemoryCluster(partitions=320) as memory:
        gateway = start("--servers", memory.url, "--timeout", 60, "gateway", "--listen", "127.0.0.1:0").url()
        checkpoint = Caller(gateway, "default").get("/v1/read-all").json["checkpoint"]
        grown = checkpoint.replace(":0", ":" + "0" * 19)  # It is as long as that of an old cluster, with its `seen`.
        for setting in ("", f"{advised};"):
            (port,) = free_ports(1)
            with nginx(tmp_path, [port, *[int(gateway.rpartition(":")[2])] * 2], setting):
                until(lambda port=port: is_listening(port))
                with closing(
                    Caller(f"http://127.0.0.1:{port}", "default").send("GET", "/v1/read-all", after=grown)
                ) as sent:
                    statuses.append(sent.getresponse().status)

    assert statuses == [414, 200]
