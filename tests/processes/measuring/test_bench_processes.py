"""`rewind bench` against real nodes: every workload, what it counts, and what it leaves behind."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import pytest
from real_nodes import keyed_cluster
from real_nodes.cluster import RealCluster
from waiting import until

import rewind
from rewind.bench.latencies import merged
from rewind_node.tools.local.dev import Watch
from rewind_node.tools.local.local_cluster import LocalNode

pytestmark = pytest.mark.processes

WAIT_MAX_S = 120.0
Run = Callable[..., dict[str, Any]]


def command(cluster: RealCluster, *words: str, context: str | None = None) -> list[str]:
    """Return a benchmark's command line. Without a context it uses `bench`."""
    where = ["--servers", cluster.servers, *(["--context", context] if context else [])]
    return [sys.executable, "-m", "rewind", *where, "--json", "bench", *words]


def knows_processes(cluster: RealCluster, node: LocalNode) -> bool:
    """Return whether a node knows all process IDs, which nodes exchange once a second."""
    status = cluster.status_of(node)
    return status is not None and all(row["pid"] for row in status["nodes"])


@pytest.fixture
def bench(served: RealCluster, context: str) -> Run:
    """Return a function that runs a benchmark, by default in the test's own context, and returns its results."""
    until(lambda: all(knows_processes(served, node) for node in served.nodes), "all process IDs are known")

    def run(*words: str, context: str | None = context) -> dict[str, Any]:
        line = command(served, *words, context=context)
        result = subprocess.run(line, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)
        assert result.returncode == 0, result.stderr
        assert "machine: " in result.stderr
        found: dict[str, Any] = json.loads(result.stdout)
        return found

    return run


def count(cluster: RealCluster, context: str) -> int:
    with rewind.connect(cluster.servers, context=context) as store:
        return sum(1 for _ in store.read_all())


def test_append_counts_exactly_what_the_cluster_then_holds(bench: Run, served: RealCluster, tmp_path: Path) -> None:
    chart = tmp_path / "chart.png"
    flags = ["--events", "1000", "--batch", "10", "--runs", "2", "--warm-up", "0", "--chart", str(chart)]

    found = bench("append", *flags, context=None)

    assert count(served, "bench") == 2000
    assert count(served, "default") == 0  # an application's context is left alone
    assert len(found["runs"]) == 2
    assert found["failures"] == {}
    assert {f"processor time of {node.name}, µs/event" for node in served.nodes} <= set(found["figures"])
    assert {f"RssAnon of {node.name}, MiB" for node in served.nodes} <= set(found["figures"])
    assert {f"disk of {node.name}, bytes per byte of events" for node in served.nodes} <= set(found["figures"])
    assert found["latency_ms"]["append"]["p50"] > 0
    assert chart.read_bytes().startswith(b"\x89PNG")


def test_a_chart_on_standard_output_leaves_the_report_to_standard_error(served: RealCluster, context: str) -> None:
    flags = "--events", 10, "--runs", 1, "--warm-up", 0, "--chart", "-"

    result = keyed_cluster.command("--servers", served.servers, "--context", context, "bench", "append", *flags)

    assert (result.out[:5], result.out[-7:]) == ("<?xml", "</svg>\n")
    assert "processor time of n1" in result.err


def test_commands_on_several_connections_append_to_the_filled_streams(
    bench: Run, served: RealCluster, context: str
) -> None:
    found = bench(
        "command", "--connections", "4", "--streams", "6", "--seconds", "0.3", "--runs", "1", "--warm-up", "0"
    )

    (run,) = found["runs"]
    assert found["failures"] == {}
    assert count(served, context) - 6 * 20 == round(run["commands a second"] * run["seconds"]) > 0


@pytest.mark.parametrize("expected", ["none", "any", "exact"])
def test_appends_may_expect_nothing_anything_or_a_version(
    bench: Run, served: RealCluster, context: str, expected: str
) -> None:
    flags = ["--expected", expected, "--streams", "40", "--in-flight", "20", "--events", "500"]

    found = bench("append", *flags, "--runs", "1", "--warm-up", "0")

    assert found["failures"] == {}
    with rewind.connect(served.servers, context=context) as store:
        streams = list(store.streams())
        versions = [store.version(name) for name in streams]
    assert sum(versions) == 500
    assert len(streams) == (500 if expected == "none" else 40)


def test_processes_share_their_streams_and_a_hot_one_shows_at_its_leader(bench, served, context):
    flags = ["--expected", "any", "--streams", "1", "--hot", "80", "--events", "200", "--runs", "1", "--warm-up", "0"]

    found = bench("append", *flags)

    with rewind.connect(served.servers, context=context) as store:
        other, hot = store.streams("append"), next(iter(store.streams("hot")))
        assert (list(map(store.version, other)), store.version(hot)) == ([40], 160)
        (leader,) = (each for each in found["leaders"].values() if store.partition_of(hot) in each["partitions"])
    assert round(leader["rate"] * found["runs"][0]["seconds"]) in (160, 200)
    assert any(point["p99_ms"] for point in found["timeline"])


@pytest.mark.parametrize(("p99", "code", "highest"), [("60000", 0, 0.02), ("0.001", 1, None)])
def test_steps_name_the_highest_rate_that_held(served, context, p99, code, highest):
    flags = [
        "--rate",
        "0.01,0.02,1e9",
        "--p99",
        p99,
        "--events",
        "1",
        "--clients",
        "1",
        "--runs",
        "1",
        "--warm-up",
        "0",
    ]

    result = subprocess.run(command(served, "append", *flags, context=context), stdout=subprocess.PIPE, check=False)

    found = json.loads(result.stdout)
    assert (result.returncode, found["highest_rate"], found["settings"]["rate"]) == (code, highest, highest or 0.01)
    assert [step["held"] for step in found["steps"]] == [not code, not code, False]


def test_an_interrupt_keeps_the_finished_runs_and_the_limit_of_open_files_is_raised(served, context):
    flags = ["--clients", "1", "--connections", "16", "--events", "16", "--runs", "1000", "--warm-up", "0"]
    words = ["prlimit", "--nofile=128:", *command(served, "append", *flags, context=context)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert any(line.startswith("run 2 ") for line in process.stderr)
        process.send_signal(signal.SIGINT)

        found = json.loads(process.communicate(timeout=WAIT_MAX_S)[0])

    assert process.returncode == 130
    assert merged([found["histograms"]["append"]]).count == 16 * len(found["runs"]) >= 32


def test_the_blocking_client_is_measured_one_append_after_the_other(
    bench: Run, served: RealCluster, context: str
) -> None:
    flags = ["--client", "blocking", "--in-flight", "1", "--clients", "1", "--expected", "exact", "--streams", "5"]

    found = bench("append", *flags, "--events", "20", "--runs", "1", "--warm-up", "0")

    assert found["failures"] == {}
    assert count(served, context) == 20
    assert found["latency_ms"]["append"]["p50"] > 0


def test_live_readers_get_every_command_and_leave_no_group(bench: Run, served: RealCluster, context: str) -> None:
    load = ["--streams", "4", "--history", "30", "--seconds", "0.3", "--runs", "1", "--warm-up", "0", "--clients", "1"]

    found = bench("command", *load, "--subscriptions", "1", "--groups", "1")

    assert merged([found["histograms"]["delivery"]]).count == 2 * (count(served, context) - 4 * 30) > 0
    with rewind.connect(served.servers, context=context) as store:
        assert not store.groups()


def test_a_rate_is_kept_and_read_and_mixed_read_what_is_there(bench: Run, served: RealCluster, context: str) -> None:
    paced = bench("append", "--rate", "100", "--seconds", "2", "--runs", "1", "--warm-up", "0", "--clients", "2")
    mixed = bench("mixed", "--seconds", "1", "--runs", "1", "--warm-up", "0", "--reads", "50", "--clients", "1")
    held = count(served, context)
    read = bench("read", "--events", str(held + 500), "--runs", "2", "--warm-up", "0", "--decode")

    assert 0 < paced["figures"]["appends a second"]["median"] * paced["figures"]["seconds"]["median"] <= 201
    assert set(mixed["latency_ms"]) == {"append", "read"}
    assert mixed["latency_ms"]["read"]["p50"] > 0
    assert count(served, context) == held + 500  # what was missing was appended, once
    assert read["failures"] == {}
    assert read["figures"]["read events a second"]["median"] > 0


@pytest.mark.parametrize("client", ["asyncio", "blocking"])
def test_every_acknowledged_event_is_delivered(bench: Run, client: str) -> None:
    found = bench("subscribe", "--rate", "100", "--seconds", "1", "--runs", "2", "--warm-up", "0.2", "--client", client)

    assert found["failures"] == {}
    assert set(found["latency_ms"]) == {"append", "delivery"}


def test_leaders_are_killed_and_their_loss_is_measured(cluster: RealCluster) -> None:
    watch = Watch(cluster, console=_Quiet(), restart_delay_s=0.2)  # type: ignore[arg-type] # it only prints
    with subprocess.Popen(
        command(cluster, "failover", "--rounds", "2"), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        before = {node.pid for node in cluster.nodes}

        def over() -> bool:
            for node in cluster.nodes:
                watch._supervise(node)
            return process.poll() is not None

        until(over, "the benchmark ends", limit_s=WAIT_MAX_S)
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.returncode == 0, process.stderr.read()
        found = json.loads(process.stdout.read())

    assert before - {node.pid for node in cluster.nodes}  # somebody was killed, and started again
    assert len(found["runs"]) == 2
    assert found["settings"]["lost"] == found["settings"]["doubled"] == 0
    assert found["settings"]["acknowledged"] > 0
    assert found["figures"]["write gap, longest, ms"]["median"] > 0


class _Quiet:
    def print(self, *words: object, **style: object) -> None:
        """Say nothing."""


def test_a_stopped_leader_goes_on_even_if_the_benchmark_is_interrupted(cluster: RealCluster) -> None:
    words = command(cluster, "failover", "--rounds", "5", "--signal", "sigstop")
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        nodes = [psutil.Process(node.pid) for node in cluster.nodes]
        until(
            lambda: any(node.status() == psutil.STATUS_STOPPED for node in nodes) or process.poll() is not None,
            "a node is stopped",
        )
        process.send_signal(signal.SIGINT)

        code = process.wait(WAIT_MAX_S)

    assert code == 130
    until(lambda: all(node.status() != psutil.STATUS_STOPPED for node in nodes), "all nodes go on")


def test_an_interrupted_benchmark_leaves_no_process_behind(served: RealCluster, context: str) -> None:
    words = command(served, "append", "--seconds", "600", "--warm-up", "0", "--clients", "2", context=context)
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        parent = psutil.Process(process.pid)
        until(lambda: len(parent.children()) == 2, "both clients run")
        clients = parent.children()
        os.kill(process.pid, signal.SIGINT)

        _, output = process.communicate(timeout=WAIT_MAX_S)

    assert process.returncode == 130
    assert "Traceback" not in output
    until(lambda: not any(client.is_running() for client in clients), "the clients end")


def test_clients_end_when_what_started_them_is_killed(served: RealCluster, context: str) -> None:
    words = command(served, "append", "--seconds", "600", "--warm-up", "0", "--clients", "2", context=context)
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        parent = psutil.Process(process.pid)
        until(lambda: len(parent.children()) == 2, "both clients run")
        clients = parent.children()

        process.kill()

        until(lambda: not any(client.is_running() for client in clients), "the clients end")


def test_no_cluster_is_one_line_and_exit_code_1() -> None:
    words = [sys.executable, "-m", "rewind", "--servers", "127.0.0.1:1", "--timeout", "0.5", "bench", "append"]

    result = subprocess.run(words, capture_output=True, text=True, timeout=WAIT_MAX_S, check=False)

    assert result.returncode == 1
    assert result.stdout == ""
    assert len(result.stderr.splitlines()) == 1


@pytest.mark.parametrize(
    ("limit", "said"),
    [
        (("--rate", "20kB"), "rate limit of 20 kB"),
        (("--max-bytes", "1kB"), "size limit of 1 kB"),
        (("--rate", "9GB"), ""),
    ],
)
def test_a_limit_that_has_slowed_or_refused_appends_is_named(bench, served, context, limit, said):
    assert keyed_cluster.command("--servers", served.servers, "context", "limit", context, *limit).code == 0

    found = bench("append", "--seconds", "2", "--in-flight", "32", "--runs", "1", "--warm-up", "0")

    lines = [line for line in found["warnings"] if "limit of" in line]
    assert [said in line and context in line for line in lines] == [True] * bool(said)
