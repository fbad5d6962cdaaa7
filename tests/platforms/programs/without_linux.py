"""What the manual offers on macOS and Windows: an application and the commands, on a node in memory.

On macOS it also runs `rewind-node dev` with files. The hosted workflow runs this on both systems, so it needs no test
library. CI runs it under Wine, and on an imitation of macOS.
"""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from tempfile import TemporaryDirectory
from urllib.request import ProxyHandler, build_opener

import rewind
from rewind import app
from rewind_node.testing import MemoryCluster

TIMEOUT_S = 120
CLIENT, NODE = [sys.executable, "-m", "rewind"], [sys.executable, "-m", "rewind_node"]


@dataclass
class Changed:
    status: str


def run_application(url):
    with rewind.connect(url, timeout=TIMEOUT_S) as store:
        codec, seen = app.Codec(Changed), app.Memory(list)
        rooms = app.Commands(store, codec, str, lambda _, event: event.status)
        rooms.execute("room-1", lambda _: [app.Timer("unpaid", datetime.now(UTC))], timeout=TIMEOUT_S)

        app.settle(
            app.Timers(rooms, {"unpaid": lambda *_: [Changed("expired")]}, prefix="room-"),
            app.Reactor(rooms, "tell", codec, lambda *_: {"mail": lambda _: [Changed("sent")]}, prefix="r", after=None),
            app.Projection(store, "all", codec, seen, lambda model, value, _: model.append(value.status)),
        )

        with seen() as statuses:
            assert statuses == ["expired", "sent"], statuses


async def run_on_the_default_loop(url):
    async with rewind.connect_async(url, timeout=TIMEOUT_S) as store, store.subscribe(prefix="order-") as live:
        await store.append("order-7", rewind.NewEvent("Placed", b'{"cents":990}'))
        assert [event.version async for event in store.read("order-7")] == [1]
        assert (await anext(live)).stream == "order-7"
        async with store.group("mailer", prefix="order-") as group:
            assert (await anext(group)).event.stream == "order-7"


def press_ctrl_c():
    if sys.platform == "win32":
        signal.raise_signal(signal.SIGINT)  # There a real Ctrl-C comes on another thread too.
    else:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)


def interrupt_a_subscription(url):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with rewind.connect(url, timeout=TIMEOUT_S) as store, store.subscribe(prefix="nothing") as live:
        try:
            threading.Timer(0.5, press_ctrl_c).start()
            next(live)
        except KeyboardInterrupt:
            return
    raise AssertionError("an event has come")


def free_port(count=1):
    """Return the first of so many free ports."""
    for first in range(20_000 + os.getpid() % 1000 * 10, 32_000, count):
        try:
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return first
    raise AssertionError("no port is free")


def fetch(url):
    with build_opener(ProxyHandler({})).open(url, timeout=TIMEOUT_S) as response:
        return response.read().decode()


@contextmanager
def serving(command, greeting):
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, errors="replace") as server:
        try:
            assert any(greeting in line for line in server.stdout), f"{command} has ended"
            yield
        finally:
            server.terminate()
            server.communicate()


def use_the_commands(url):
    client = [*CLIENT, "--servers", url, "--timeout", str(TIMEOUT_S)]
    subprocess.run([*client, "context", "create", "copy"], check=True, stdout=subprocess.DEVNULL)
    with subprocess.Popen([*client, "export"], stdout=subprocess.PIPE) as export:
        subprocess.check_output([*client, "--context", "copy", "import", "-"], stdin=export.stdout)
    query = "SELECT sum(data.cents::int) AS cents FROM events WHERE type = 'Placed'"
    assert json.loads(subprocess.check_output([*client, "--context", "copy", "--json", "sql", query])) == {"cents": 990}
    address = f"127.0.0.1:{free_port()}"
    with serving([*client, "gateway", "--listen", address], address):
        assert "Placed" in fetch(f"http://{address}/v1/read?stream=order-7")


def use_dev_in_memory():
    port = free_port()
    command = [*NODE, "dev", "--memory", "--port-base", str(port)]
    with serving(command, f"Rewind is up at 127.0.0.1:{port}"):
        run_application(f"rewind://127.0.0.1:{port}")
        second = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_S)
        assert (second.returncode, "--port-base" in second.stderr) == (3, True), second


def use_dev_with_files():
    port = free_port(4)
    with TemporaryDirectory() as folder:
        command = [*NODE, "dev", "--nodes", "1", "--gateway", "--data-dir", folder, "--port-base", str(port)]
        for version in (1, 2):
            with serving(command, "Ctrl-C stops"), rewind.connect(f"127.0.0.1:{port}", timeout=TIMEOUT_S) as store:
                assert store.append("kept", rewind.NewEvent("Kept", b"{}")).version == version
                assert "<html" in fetch(f"http://127.0.0.1:{port + 2}/")
                assert "Kept" in fetch(f"http://127.0.0.1:{port + 3}/v1/read?stream=kept")


def main():
    with MemoryCluster(partitions=2) as cluster:
        run_application(cluster.url)
        asyncio.run(run_on_the_default_loop(cluster.url))
        interrupt_a_subscription(cluster.url)
        use_the_commands(cluster.url)
    use_dev_in_memory()
    if sys.platform == "darwin":
        use_dev_with_files()
    print("all is well on", sys.platform)  # noqa: T201 - its result


if __name__ == "__main__":
    main()
