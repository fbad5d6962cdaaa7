"""`rewind-node demo`: import events, kill a leader meanwhile, read everything back, and count what is missing.

Nothing is simulated: three `rewind-node run` processes with fsync on, the ordinary `rewind import` over loopback, a
`kill -9` of the node that leads the most partitions, and finally a comparison of the input with the export.
"""

import json
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Empty, SimpleQueue
from random import SystemRandom
from tempfile import TemporaryDirectory
from typing import IO, Any

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.table import Table

from rewind_cluster.util.signals import interrupt_on_termination
from rewind_node.exits import NodeExit
from rewind_node.tools.local.demo_events import write_events
from rewind_node.tools.local.demo_histories import Comparison, Histories
from rewind_node.tools.local.leader_loss import LeaderLoss
from rewind_node.tools.local.local_cluster import HOST, PORTS_PER_NODE, PROGRAM, LocalCluster
from rewind_node.tools.local.parent_death import dying_with_this_process

NODES = 3
PARTITIONS = 4
PORT_BASES = range(10_000, 30_000, 10)  # below the kernel's ephemeral ports
IMPORT_SECONDS = 5.0  # the import is throttled to this duration, so that a leader can be killed in the middle of it
RATE_MAX = 20_000  # events per second; a file that would need this rate is not throttled
SILENCE_MAX_S = 60.0  # an import that reports nothing for this long counts as hung
TICK_S = 0.1
CLIENT = (sys.executable, "-P", "-m", "rewind")


class DemoError(NodeExit):
    """The demo could not be completed. This does *not* mean that events were lost."""


def run_demo(file: Path | None, *, node: tuple[str, ...] = PROGRAM, client: tuple[str, ...] = CLIENT) -> int:
    """Return 0 if no event was lost, duplicated or reordered, else 1. `node` and `client` are the programs to run."""
    console = Console(highlight=False)
    with interrupt_on_termination(), TemporaryDirectory(prefix="rewind-demo-") as temporary:
        directory = Path(temporary)
        if file is None:
            file = directory / "events.jsonl"
            write_events(file)
        expected = Histories.of_file(file)
        base = free_port_base(NODES)
        with LocalCluster(directory, nodes=NODES, partitions=PARTITIONS, port_base=base, program=node) as cluster:
            with console.status("Starting three nodes …"):
                cluster.start()
                cluster.wait_ready()
            pids = ", ".join(f"{node.name} (pid {node.pid})" for node in cluster.nodes)
            console.print(f"Three nodes are up: {pids}.", soft_wrap=True)
            command = Client(cluster, client, directory / "client.log")
            loss = LeaderLoss(cluster, expected.events, lambda text: console.print(text, soft_wrap=True))
            summary = _import(command, file, expected.events, loss, console)
            loss.finish()
            actual = _export(command, console)
        outcome = Outcome(summary, loss.killed, loss.led, expected, actual, expected.compare(actual))
        report(outcome, console)
        return 0 if outcome.comparison.clean else 1


def free_port_base(nodes: int) -> int:
    """Return a first port such that every port of a cluster is free at the moment."""
    bases = list(PORT_BASES)
    SystemRandom().shuffle(bases)
    for base in bases:
        ports = [base + PORTS_PER_NODE * number + offset for number in range(nodes) for offset in range(3)]
        if all(map(_is_free, ports)):
            return base
    raise DemoError("no free ports were found on this machine; stop what listens on them")


def _is_free(port: int) -> bool:
    with socket.socket() as probe, suppress(OSError):
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((HOST, port))
        return True
    return False


class Client:
    """Runs the `rewind` command as a subprocess against this cluster."""

    def __init__(self, cluster: LocalCluster, program: tuple[str, ...], log_file: Path) -> None:
        self._command = [*program, "--servers", cluster.servers, "--credentials=", "--json"]
        self._log_file = log_file

    @contextmanager
    def running(self, *arguments: str) -> Iterator[IO[bytes]]:
        """Yield the command's output. Raises `DemoError` if it fails; it never outlives the block."""
        with (
            self._log_file.open("w+b") as log,
            subprocess.Popen(  # noqa: S603 - our own interpreter and module
                dying_with_this_process([*self._command, *arguments]),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            ) as process,
        ):
            assert process.stdout is not None
            try:
                yield process.stdout
                code = process.wait(SILENCE_MAX_S)
            except subprocess.TimeoutExpired:
                raise DemoError(f"rewind {arguments[0]} closed its output but does not end") from None
            finally:
                process.kill()
            if code != 0:
                log.seek(0)
                last_line = log.read().decode(errors="replace").strip().split("\n")[-1]
                raise DemoError(f"rewind {arguments[0]} ended with exit code {code}: {last_line or 'no output'}")


def _import(command: Client, file: Path, total: int, loss: LeaderLoss, console: Console) -> dict[str, Any]:
    """Import the file, let `loss` kill a leader meanwhile, and return the import's summary."""
    arguments = ["import", str(file)]
    if (rate := max(1, round(total / IMPORT_SECONDS))) < RATE_MAX:
        arguments += ["--rate", str(rate)]
    summary: dict[str, Any] = {}
    with command.running(*arguments) as output, _progress_bar(console) as progress:
        bar = progress.add_task("Importing events", total=total)
        for message in _messages(output):
            if message.get("kind") == "summary":
                summary = message
            elif message.get("kind") == "progress":
                progress.update(bar, completed=message["events"])
                loss.advance(message["events"])
            else:
                loss.tick()
    if not summary:
        raise DemoError("rewind import ended without its summary")
    return summary


def _progress_bar(console: Console) -> Progress:
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn())
    return Progress(*columns, console=console, transient=True, disable=not console.is_terminal)


def _messages(output: IO[bytes]) -> Iterator[dict[str, Any]]:
    """Yield each JSON line as it comes, and an empty message every `TICK_S` while none does."""
    lines: SimpleQueue[bytes] = SimpleQueue()
    # Reading has a thread of its own, so that the main one, which kills and starts nodes, never waits for the import.
    reader = threading.Thread(target=_read_lines, args=(output, lines), daemon=True)
    reader.start()
    last_line_at = time.monotonic()
    while True:
        try:
            line = lines.get(timeout=TICK_S)
        except Empty:
            if time.monotonic() - last_line_at > SILENCE_MAX_S:
                raise DemoError(f"rewind import has printed nothing for {SILENCE_MAX_S:.0f} s") from None
            yield {}
            continue
        if not line:
            reader.join()
            return
        last_line_at = time.monotonic()
        try:
            yield json.loads(line)
        except ValueError:
            raise DemoError(f"rewind import printed invalid JSON: {line[:80]!r}") from None


def _read_lines(output: IO[bytes], lines: SimpleQueue[bytes]) -> None:
    with suppress(ValueError):  # the command was killed and its output closed
        for line in output:
            lines.put(line)
    lines.put(b"")


def _export(command: Client, console: Console) -> Histories:
    histories = Histories()
    with console.status("Reading everything back …"), command.running("export") as output:
        try:
            histories.add_lines(output)
        except ValueError as error:
            raise DemoError(f"rewind export: {error}") from None
    return histories


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a demo. `summary` is the import's; `killed` is None if the import finished too soon."""

    summary: dict[str, Any]
    killed: str | None
    led: tuple[int, ...]
    expected: Histories
    actual: Histories
    comparison: Comparison


def report(outcome: Outcome, console: Console) -> None:
    """Print the outcome as a table, and its verdict as a sentence."""
    led = f"{outcome.killed} (led {', '.join(map(str, outcome.led))})" if outcome.killed else "none: over too soon"
    gap_ms = outcome.summary.get("write_gap_ms")
    table = Table(box=None, show_header=False, padding=(0, 2))
    table.add_column(style="dim")
    table.add_column(justify="right")
    for label, value in (
        ("events in", f"{outcome.expected.events:,}"),
        ("streams", f"{outcome.expected.streams:,}"),
        ("seconds", f"{outcome.summary.get('seconds', 0.0):.1f}"),
        ("leader killed", led),
        ("write gap", "unknown" if gap_ms is None else f"{gap_ms:,.0f} ms"),
        ("events back", f"{outcome.actual.events:,}"),
        ("lost", _count(outcome.comparison.lost)),
        ("duplicated", _count(outcome.comparison.duplicated)),
        ("streams out of order", _count(outcome.comparison.out_of_order)),
    ):
        table.add_row(label, value)
    console.print()
    console.print(table)
    console.print()
    if outcome.comparison.clean:
        console.print("[bold green]Nothing was lost, and nothing happened twice.[/]")
    else:
        console.print("[bold red]What came back is not what went in.[/]")


def _count(number: int) -> str:
    return "0" if number == 0 else f"[bold red]{number:,}[/]"
