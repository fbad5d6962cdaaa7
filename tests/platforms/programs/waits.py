"""Each way to wait for ten minutes. It reads a name, prints `waiting in NAME`, and at Ctrl-C `interrupted in NAME`.

Each function prepares a wait, yields it, and cleans up.
"""

import asyncio
import os
import socket
import sys
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import rewind
from rewind import app
from rewind.cli.program import EXIT_INTERRUPTED, run
from rewind_node.testing import MemoryCluster

LONG_S = 600
EVENT = rewind.NewEvent("Changed", b"{}")
WAITS = {}


@dataclass
class Changed:
    pass


CODEC = app.Codec(Changed)


def wait(function):
    WAITS[function.__name__] = contextmanager(function)
    return function


@contextmanager
def silent_address():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield f"127.0.0.1:{listening.getsockname()[1]}"


@contextmanager
def blocked_thread(work):
    """Run `work(block)` in a thread, until it has called `block`. That call returns at the end of the block."""
    is_blocked, may_end = threading.Event(), threading.Event()

    def block(*_):
        is_blocked.set()
        may_end.wait()
        return []

    thread = threading.Thread(target=work, args=[block])
    thread.start()
    is_blocked.wait()
    yield
    may_end.set()
    thread.join()


def command(*words):
    assert run(["--timeout", str(LONG_S), *words]) == EXIT_INTERRUPTED
    raise KeyboardInterrupt


@wait
def connect(*_):
    with silent_address() as address:
        yield partial(rewind.connect, address, timeout=LONG_S)


@wait
def append(cluster, store):
    with cluster.unavailable():
        yield partial(store.append, "s", EVENT)


@wait
def future(cluster, store):
    with cluster.unavailable():
        yield store.submit("s", EVENT).result


@wait
def close(cluster, store):
    with cluster.outcome_unknown(written=False):
        store.submit("s", EVENT)
        yield partial(store.close, LONG_S)


@wait
def version(cluster, store):
    with cluster.unavailable():
        yield partial(store.version, "s")


@wait
def read(cluster, store):
    with cluster.unavailable():
        yield lambda: list(store.read("s"))


@wait
def read_all(cluster, store):
    with cluster.unavailable():
        yield lambda: list(store.read_all())


@wait
def subscription_loop(_, store):
    with store.subscribe(prefix="none") as live:
        yield partial(list, live)


@wait
def subscription_poll(_, store):
    with store.subscribe(prefix="none") as live:
        yield partial(live.poll, timeout=LONG_S)


@wait
def group_loop(_, store):
    with store.group("loop", prefix="none") as group:
        yield partial(list, group)


@wait
def group_poll(_, store):
    with store.group("poll", prefix="none") as group:
        yield partial(group.poll, timeout=LONG_S)


@wait
def effects(_, store):
    yield app.Effects(store, "effects", CODEC, lambda *_: None, prefix="none", after=None).run


@wait
def projection(_, store):
    yield app.Projection(store, "idle", CODEC, app.Memory(list), lambda *_: None, prefix="none").run


@wait
def end_of_a_projection(_, store):
    store.append("stuck", EVENT)
    has_begun, may_end = threading.Event(), threading.Event()
    view = app.Projection(store, "stuck", CODEC, app.Memory(list), lambda *_: (has_begun.set(), may_end.wait()))
    view.__enter__()
    has_begun.wait()
    yield partial(view.__exit__, None, None, None)
    may_end.set()


@wait
def locked_read_model(*_):
    memory = app.Memory(list)

    def hold(block):
        with memory():
            block()

    with blocked_thread(hold):
        yield memory().__enter__


@wait
def command_behind_another(_, store):
    commands = app.Commands(store, CODEC, int, lambda state, _: state)
    with blocked_thread(partial(commands.execute, "busy", timeout=LONG_S)):
        yield partial(commands.execute, "busy", lambda _: [], timeout=LONG_S)


@wait
def asyncio_subscription(cluster, _):
    async def follow():
        async with rewind.connect_async(cluster.url, timeout=LONG_S) as store, store.subscribe(prefix="none") as live:
            await anext(live)

    yield lambda: asyncio.run(follow())


@wait
def rewind_status(*_):
    with silent_address() as address:
        yield partial(command, "--servers", address, "status")


@wait
def rewind_import(cluster, _):
    ends, before = os.pipe(), sys.stdin
    with os.fdopen(ends[1], "wb"):
        sys.stdin = os.fdopen(ends[0])  # Closing it would wait for the thread that reads
        yield partial(command, "--servers", cluster.url, "import", "-")
    sys.stdin = before


@wait
def rewind_backup_list(*_):
    with silent_address() as address:
        os.environ.update(AWS_ENDPOINT_URL=f"http://{address}", AWS_ACCESS_KEY_ID="a", AWS_SECRET_ACCESS_KEY="b")  # noqa: S106
        os.environ.update(AWS_REGION="us-east-1", AWS_EC2_METADATA_DISABLED="true", AWS_ALLOW_HTTP="true")
        yield partial(command, "backup", "list", "s3://bucket/prefix")


@wait
def rewind_bench(cluster, _):
    yield partial(
        command, "--servers", cluster.url, "bench", "append", "--clients=1", "--rate=1", f"--seconds={LONG_S}"
    )


def main():
    with MemoryCluster(partitions=1) as cluster:
        while name := sys.stdin.readline().strip():
            store = rewind.connect(cluster.url, timeout=LONG_S)
            with WAITS[name](cluster, store) as call:
                try:
                    print("waiting in", name)  # noqa: T201 - for the test
                    call()
                    sys.exit(f"{name} has ended by itself")
                except KeyboardInterrupt:
                    print(f"interrupted in {name}.")  # noqa: T201 - likewise
            store.close(0.1)


if __name__ == "__main__":
    main()
