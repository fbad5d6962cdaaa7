"""`rewind-node dev`: a local cluster in the foreground, for experiments, including killing nodes.

A node that was killed by a signal is restarted after a second, as a supervisor would do. A node that exited by itself
is reported and stays down. Ctrl-C stops everything, and keeps the data only if a data directory was given.
"""

import shlex
import shutil
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from rich.console import Console
from rich.table import Table

from rewind_cluster.util.terminal import escape_text
from rewind_node.base.log_writer import stream_to
from rewind_node.exits import AddressUnavailableError
from rewind_node.local.local_cluster import LocalCluster, LocalNode, NodeExitedError, interrupt_on_termination

RESTART_DELAY_S = 1.0
WATCH_INTERVAL_S = 0.1
DEFAULT_PORT = 7070
SERVERS_SHOWN_MAX = 3  # a client discovers the others


def run_dev(*, nodes: int, partitions: int, data_dir: Path | None, port_base: int) -> int:
    """Run until Ctrl-C, SIGTERM, or until every node has exited by itself; return the exit code."""
    # The output is treated as a log: nodes must keep running and be restarted even if nobody reads it.
    with stream_to(sys.stdout, 1) as output, interrupt_on_termination(), _directory(data_dir) as directory:
        console = Console(file=output, highlight=False, emoji=False)
        try:
            with LocalCluster(directory, nodes=nodes, partitions=partitions, port_base=port_base) as cluster:
                with console.status("Starting the nodes …"):
                    cluster.start()
                    cluster.wait_ready()
                _print_welcome(cluster, directory, console)
                return Watch(cluster, console).run()
        except NodeExitedError as error:
            if error.code == AddressUnavailableError.code:
                error.message += "; --port-base N gives all nodes other ports"
            raise
        except KeyboardInterrupt:
            console.print("Stopped.")
            return 0


@contextmanager
def _directory(given: Path | None) -> Iterator[Path]:
    if given is not None:
        yield given
        return
    with TemporaryDirectory(prefix="rewind-dev-") as temporary:
        yield Path(temporary)


def _print_welcome(cluster: LocalCluster, directory: Path, console: Console) -> None:
    table = Table(box=None, padding=(0, 1), header_style="dim")
    for heading in ("node", "pid", "clients", "peers", "dashboard"):
        table.add_column(heading)
    for node in cluster.nodes:
        url = f"http://{node.http_address}/"
        table.add_row(f"[bold]{node.name}[/]", str(node.pid), node.address, node.peer_address, f"[link={url}]{url}[/]")
    first = cluster.nodes[0]
    servers = ",".join(node.address for node in cluster.nodes[:SERVERS_SHOWN_MAX])
    rewind = client_command() + ("" if first.port == DEFAULT_PORT else f" --servers {servers}")
    console.print("\n[bold]Rewind[/] is up.\n")
    console.print(table)
    console.print("\n  In another terminal:\n", style="dim")
    for command in (
        f"""{rewind} append order-1 --type OrderPlaced --data '{{"book": "Momo"}}'""",
        f"{rewind} read order-1",
        f"{rewind} status --watch",
        f"kill -9 {first.pid}        # {first.name}; it comes back",
        f"{rewind} gateway        # HTTP for other languages. While it runs:",
        "curl 'http://127.0.0.1:7073/v1/read?stream=order-1'",
    ):
        console.print(f"    {escape_text(command)}", soft_wrap=True, markup=False)
    console.print(
        f"\n  Data and logs are in {escape_text(str(directory))}. Ctrl-C stops everything.\n",
        style="dim",
        markup=False,
        soft_wrap=True,
    )


def client_command() -> str:
    """Return the shell command, in this directory, for the `rewind` that was installed with this program."""
    installed = Path(sys.executable).with_name("rewind")
    found = shutil.which("rewind")
    if not installed.exists() or (found and installed.samefile(found)):
        return "rewind"
    with suppress(ValueError):
        installed = installed.relative_to(Path.cwd())
    return shlex.quote(str(installed))


class Watch:
    """A supervisor that restarts killed nodes. `run` returns when no node is left."""

    def __init__(self, cluster: LocalCluster, console: Console, restart_delay_s: float = RESTART_DELAY_S) -> None:
        self._cluster = cluster
        self._console = console
        self._restart_delay_s = restart_delay_s
        self._restarts: dict[str, float] = {}  # node name → the monotonic time at which it is restarted
        self._exit_codes: dict[str, int] = {}  # nodes that exited by themselves, with their exit codes

    def run(self) -> int:
        """Supervise until all nodes have exited by themselves; return the exit code of the last."""
        while len(self._exit_codes) < len(self._cluster.nodes):
            for node in self._cluster.nodes:
                self._supervise(node)
            time.sleep(WATCH_INTERVAL_S)
        return list(self._exit_codes.values())[-1]

    def _supervise(self, node: LocalNode) -> None:
        code = node.exit_code()
        if code is None or node.name in self._exit_codes:
            return
        if code >= 0:
            self._exit_codes[node.name] = code
            self._print(node, f"ended with exit code {code} and stays down: {node.last_log_line()}")
        elif node.name not in self._restarts:
            self._restarts[node.name] = time.monotonic() + self._restart_delay_s
            self._print(node, f"was killed by {signal.Signals(-code).name}")
        elif time.monotonic() >= self._restarts[node.name]:
            del self._restarts[node.name]
            self._cluster.start_node(node)
            self._print(node, f"was started again, pid {node.pid}")

    def _print(self, node: LocalNode, text: str) -> None:
        self._console.print(
            f"{time.strftime('%H:%M:%S')}  {node.name} {escape_text(text)}", markup=False, soft_wrap=True
        )
