"""The installed wheel on a Python for Windows, under Wine. `tox -e windows` prepares the prefix, and runs this file."""

import ast
import json
import re
import shlex
import socket
import time
import tomllib
from contextlib import ExitStack
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

import pytest
from manual import ROOT, block, block_files, block_names, console_steps, is_shown
from platforms.wine import LIMIT_S, WindowsProgram, run_on_windows, running_wine
from real_nodes.keyed_cluster import KeyedCluster
from waiting import until

import rewind
from rewind_node.tools.local.demo import free_port_base

pytestmark = [pytest.mark.processes, pytest.mark.timeout(900)]

PROGRAMS = Path(__file__).parent / "programs"
EXAMPLES = ROOT / "client/examples"
WAITS = [
    node.name
    for node in ast.parse((PROGRAMS / "waits.py").read_text()).body
    if isinstance(node, ast.FunctionDef) and "wait" in map(ast.unparse, node.decorator_list)
]
INTERRUPT_LIMIT_S = 45  # Each of those waits would take 600 s.


@pytest.fixture(scope="module", autouse=True)
def _wine():
    with running_wine():
        yield


@pytest.fixture(scope="module")
def keyed(tmp_path_factory):
    """Return three nodes on Linux, with a key."""
    with KeyedCluster(tmp_path_factory.mktemp("keyed")) as cluster:
        yield cluster.serve()


def fetch(url, body=None, **headers):
    request = Request(url, body and json.dumps(body).encode(), {"Content-Type": "application/json", **headers})  # noqa: S310
    with build_opener(ProxyHandler({})).open(request, timeout=LIMIT_S) as response:
        return json.load(response)


def test_the_program_of_the_hosted_workflow_passes():
    assert run_on_windows("python", PROGRAMS / "without_linux.py").endswith("all is well on win32\n")


def test_the_tutorial_works_on_a_node_in_memory(tmp_path):
    folder, port = tmp_path / "Mein Geschäft", free_port_base(1)
    folder.mkdir()
    files = block_files(*block_names("tutorial-file-"))
    codec = "codec = Codec(Placed | Paid | Cancelled)\n"
    case = "".join(f"        {line}\n" for line in block("tutorial-edit-case").splitlines())
    edited = files | {
        "shop.py": files["shop.py"].replace(codec, block("tutorial-edit-codec")),
        "report.py": files["report.py"].replace("\n\nwith rewind", f"{case}\n\nwith rewind"),
    }

    with WindowsProgram("rewind-node", "dev", "--memory", "--port-base", port) as node:
        node.expect("Rewind is up")
        for line, shown in console_steps(*block_names("tutorial-run-")):
            before, _, command = line.rpartition(" && ")
            files = edited if command == "python forget.py" else files
            for name, source in files.items():
                (folder / name).write_text(source, "utf-8", newline="\r\n")
            for file in folder.glob("shop.db*") if before.startswith("rm ") else ():
                file.unlink()
            if not command.startswith("rewind status"):  # It shows three nodes.
                printed = run_on_windows(*shlex.split(command), cwd=folder, REWIND_SERVERS=f"127.0.0.1:{port}")
                assert is_shown(printed, shown), f"$ {command}\n{printed}"


def test_ctrl_c_stops_a_node_in_memory():
    with WindowsProgram("python", "-m", "rewind_node", "dev", "--memory", "--port-base", free_port_base(1)) as node:
        node.expect("Ctrl-C stops")

        node.press_ctrl_c()

        assert (node.end(), node.lines[-1]) == (0, "Stopped.")


def test_ctrl_c_ends_every_wait(record_testsuite_property):
    with WindowsProgram("python", PROGRAMS / "waits.py") as program:
        for name in WAITS:
            program.say(name)
            program.expect(f"waiting in {name}\n")
            time.sleep(4 if name.startswith("rewind_b") else 0.7)  # Nothing shows when the call has reached its wait.

            pressed_s = time.monotonic()
            program.press_ctrl_c()

            program.expect(f"interrupted in {name}.", INTERRUPT_LIMIT_S)
            record_testsuite_property(f"seconds to interrupt {name}", round(time.monotonic() - pressed_s, 2))
    assert len(WAITS) > 15


def test_the_fastapi_example_serves_a_command_on_the_default_loop(fresh_memory):
    port = free_port_base(1)
    url = f"http://127.0.0.1:{port}/orders/17"
    with WindowsProgram(
        "python", EXAMPLES / "web_application.py", "--servers", fresh_memory.url, "--port", port
    ) as web:
        web.expect("Uvicorn running")

        paid = fetch(f"{url}/payments", {"cents": 990}, **{"Idempotency-Key": "first"})

        assert fetch(f"{url}?token={paid['token']}")["paid_cents"] == 990
        until(lambda: fetch(url)["receipts"] == 1)
        web.press_ctrl_c()
        web.expect("Application shutdown complete")


def test_the_example_for_pytest_asyncio_passes(tmp_path):
    (tmp_path / "test_counting.py").write_text((EXAMPLES / "test_counting.py").read_text())

    assert " passed" in run_on_windows("python", "-m", "pytest", "-q", cwd=tmp_path)


def test_the_manuals_signal_handler_stops_an_asyncio_worker(fresh_memory):
    program = f"""
import asyncio, signal, sys, dataclasses, rewind
from rewind.app import AsyncEffects, Codec

async def main():
    async with rewind.connect_async(sys.argv[1], timeout=120) as store:
        worker = AsyncEffects(store, "mails", Codec(dataclasses.make_dataclass("Sent", [])), print, after=None)
        exec({block("windows-signal-handler")!r}, scope := globals() | locals(), scope)
        print("running")
        await worker.run()
        print("stopped with", await store.version("s"))

asyncio.run(main())
"""
    with WindowsProgram("python", "-c", program, fresh_memory.url) as worker:
        worker.expect("running")

        worker.press_ctrl_c()

        assert (worker.end(), worker.lines[-1]) == (0, "stopped with 0"), worker.output


def test_both_stores_go_on_when_a_leader_with_a_key_is_killed(keyed):
    with WindowsProgram("python", PROGRAMS / "failover.py", keyed.url, keyed.key) as program:
        program.expect("at 4\n")
        with rewind.connect(keyed.url, credentials=keyed.key, timeout=LIMIT_S) as store:
            victim = keyed.leader(next(iter(store.read("counter"))).partition)

            keyed.kill(victim)

            program.expect(f"at {store.version('counter') // 2 * 2 + 6}\n")
            program.say("stop")
            assert program.end() == 0, program.output
            assert program.lines[-1] == f"at {store.version('counter')}"
    keyed.start_node(victim)
    keyed.wait_serving()


def test_an_export_is_imported_from_files_that_a_wildcard_names(fresh_memory, tmp_path):
    folder, data = tmp_path / "parts [1]", [b"\r\n\x1a\xff", '{"a":"größe-日本"}'.encode(), b"{}"]
    folder.mkdir()
    client = ["rewind", "--servers", fresh_memory.url, "--timeout", "120"]
    with rewind.connect(fresh_memory.url, timeout=LIMIT_S) as store:
        store.append("größe-日本", [rewind.NewEvent("T", each) for each in data])
        store.create_context("copy")

        run_on_windows("cmd", "/c", f"{' '.join(client)} export > all.jsonl", cwd=tmp_path)
        lines = [line for line in (tmp_path / "all.jsonl").read_bytes().splitlines() if b'"stream"' in line]
        for number, line in enumerate(lines):
            (folder / f"{number}.jsonl").write_bytes(line + b"\r\n")
        run_on_windows(*client, "--context", "copy", "import", r"parts [1]\*.jsonl", cwd=tmp_path)

        assert [event.data for event in store.with_context("copy").read("größe-日本")] == data


def test_a_gateway_serves_on_with_many_connections_and_keys_until_ctrl_c(keyed):
    # The limit is lowered from 512, so that twelve keys on three nodes would exceed it, and not only fifty.
    keys = [tomllib.loads(keyed.user(f"u{each}", "--read", "*").read_text())["secret-key"] for each in range(12)]
    keyed.wait_map_known()
    port, own = free_port_base(1), keyed.user("gateway")
    flags = [
        "--servers",
        keyed.servers,
        "--credentials",
        own,
        "--timeout",
        120,
        "gateway",
        "--listen",
        f"127.0.0.1:{port}",
    ]

    with WindowsProgram("python", PROGRAMS / "few_sockets.py", 300, *flags) as gateway, ExitStack() as stack:
        gateway.expect("http://")
        for _ in range(600):
            stack.enter_context(socket.create_connection(("127.0.0.1", port), LIMIT_S))
        pages = [fetch(f"http://127.0.0.1:{port}/v1/read?stream=none", Authorization=f"Bearer {key}") for key in keys]
        gateway.press_ctrl_c()

        assert [page["events"] for page in pages] == [[]] * 12
        assert gateway.end() == 0, gateway.output


def test_a_key_is_rotated(tmp_path):
    run_on_windows("rewind-node", "key", "cluster.key", cwd=tmp_path)
    before = (tmp_path / "cluster.key").read_text()

    run_on_windows("rewind-node", "key", "cluster.key", "--add", cwd=tmp_path)

    assert len((tmp_path / "cluster.key").read_text()) > len(before)


def test_what_needs_linux_names_wsl():
    assert re.fullmatch(
        r"rewind-node: a node needs Linux.*WSL 2.*--memory.*\n", run_on_windows("rewind-node", "dev", code=2)
    )


def test_a_benchmark_runs_without_performance_counters(fresh_memory):
    words = ["--servers", fresh_memory.url, "--timeout", 120, "bench", "append", "--clients", 1, "--events", 20]

    assert "load average" in run_on_windows("rewind", *words)
