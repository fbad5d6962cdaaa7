"""However few descriptors are free, a store or command names that cause, and works once the limit is raised."""

import json
import socket
import subprocess
import sys

import pytest
from waiting import until

from rewind_cluster.util import resolver
from rewind_cluster.util.open_files import TOO_MANY_FILES

# Each number of free descriptors is tried in a process of its own, which prints the error, and whether a second try
# with a higher limit has worked.
PROGRAM = """
import asyncio, contextlib, json, logging, os, resource, sys
import rewind

kind, address, counts = sys.argv[1], sys.argv[2], range(int(sys.argv[3]))
logging.disable()

async def blocking(timeout):
    rewind.connect(address, timeout=timeout).close()

async def in_asyncio(timeout):
    await (await rewind.connect_async(address, timeout=timeout)).close()

async def attempt(free):
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (64, hard))
    with contextlib.suppress(OSError):
        while os.dup(1):
            pass
    os.closerange(64 - free, 64)
    try:
        await globals()[kind](0.5)
    except rewind.Unavailable as error:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
        await globals()[kind](60)
        os.write(1, json.dumps(str(error)).encode() + b"\\n")

for free in counts:
    if not os.fork():
        asyncio.run(attempt(free))
        os._exit(0)
sys.exit(any([os.wait()[1] for _ in counts]))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "host", "needed"),
    [
        ("blocking", "127.0.0.1", 12),
        ("blocking", "localhost", 12),
        ("in_asyncio", "127.0.0.1", 9),
    ],
)
def test_each_shortage_is_named_and_ends_when_the_limit_is_raised(memory, kind, host, needed):
    words = [sys.executable, "-c", PROGRAM, kind, memory.url.replace("127.0.0.1", host), str(needed)]
    errors = []

    def are_all_named():  # On a busy machine, a call may time out before its first attempt to connect.
        errors[:] = map(json.loads, subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout.splitlines())
        return [TOO_MANY_FILES in error for error in errors] == [True] * needed

    until(are_all_named, lambda: f"all name the cause: {errors}")


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "command"), [(10, "status"), (15, "status"), (6, "gateway"), (12, "gateway")])
def test_a_command_names_the_shortage_without_a_traceback(memory, limit, command):
    words = ["--servers", memory.url, "--timeout", "2", command, *["--listen", "127.0.0.1:0"] * (command == "gateway")]
    limited = ["sh", "-c", f'ulimit -n {limit} && exec "$@"', "sh", sys.executable, "-m", "rewind", *words]

    ended = subprocess.run(limited, capture_output=True, text=True, check=False)

    assert (ended.returncode, TOO_MANY_FILES in ended.stderr, "Traceback" in ended.stderr) == (1, True, False)


def test_a_name_keeps_its_endpoints_while_no_descriptor_is_left_to_look_it_up(monkeypatch):
    def fail(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    monkeypatch.setattr(resolver, "lacks_descriptors", lambda: True)

    found = resolver._look_up("node:7070", resolver.Resolution(("127.0.0.1:7070",)))

    assert (found.endpoints, found.error) == (("127.0.0.1:7070",), TOO_MANY_FILES)
