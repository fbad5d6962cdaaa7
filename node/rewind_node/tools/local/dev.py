"""`rewind-node dev`: a local cluster in the foreground, for experiments, including killing nodes.

A node or gateway that was killed by a signal is restarted after a second, as a supervisor would do. One that exited by
itself is reported and stays down. Ctrl-C stops everything, and keeps the data only if a data directory was given.
"""

import shlex
import shutil
import signal
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from rich.console import Console
from rich.table import Table

from rewind_cluster.util.log_writer import stream_to
from rewind_cluster.util.signals import interrupt_on_termination
from rewind_cluster.util.terminal import escape_text
from rewind_node.exits import AddressUnavailableError
from rewind_node.tools.local.local_cluster import LocalCluster, LocalNode, NodeExitedError
from rewind_node.tools.local.local_gateway import LocalGateway, running_gateway

RESTART_DELAY_S = 1.0
WATCH_INTERVAL_S = 0.1
DEFAULT_PORT = 7070
DEFAULT_GATEWAY_URL = "http://127.0.0.1:7073"
SERVERS_SHOWN_MAX = 3  # a client discovers the others


def run_dev(*, nodes: int, partitions: int, data_dir: Path | None, port_base: int, has_gateway: bool = False) -> int:
    """Run until Ctrl-C, SIGTERM, or until every node has exited by itself; return the exit code."""
    # The output is treated as a log: nodes must keep running and be restarted even if nobody reads it.
    with stream_to(sys.stdout, 1) as output, interrupt_on_termination(), ExitStack() as temporary:
        directory = data_dir or Path(temporary.enter_context(TemporaryDirectory(prefix="rewind-dev-")))
        console = Console(file=output, highlight=False, emoji=False)
        try:
            cluster = LocalCluster(directory, nodes=nodes, partitions=partitions, port_base=port_base)
            with cluster, ExitStack() as stack:
                with console.status("Starting the nodes …"):
                    cluster.start()
                    cluster.wait_ready()
                    gateway = stack.enter_context(running_gateway(cluster, directory)) if has_gateway else None
                _print_welcome(cluster, gateway, directory, console)
                return Watch(cluster, console, gateway=gateway).run()
        except NodeExitedError as error:
            if error.code == AddressUnavailableError.code:
                error.message += "; --port-base N gives all nodes other ports"
            raise
        except KeyboardInterrupt:
            console.print("Stopped.")
            return 0


def _print_welcome(cluster: LocalCluster, gateway: LocalGateway | None, directory: Path, console: Console) -> None:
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
    if gateway is None:
        over_http = [f"{rewind} gateway        # HTTP for other languages. While it runs:"]
    else:
        over_http = []
        console.print(f"\n  The HTTP gateway, pid {gateway.pid}, is at {gateway.url}")
    console.print("\n  In another terminal:\n", style="dim")
    for command in (
        f"""{rewind} append order-1 --type OrderPlaced --data '{{"book": "Momo"}}'""",
        f"{rewind} read order-1",
        f"{rewind} status --watch",
        f"kill -9 {first.pid}        # {first.name}; it comes back",
        *over_http,
        f"curl '{gateway.url if gateway else DEFAULT_GATEWAY_URL}/v1/read?stream=order-1'",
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
    """A supervisor that restarts killed nodes, and their gateway. `run` returns when no node is left."""

    def __init__(
        self,
        cluster: LocalCluster,
        console: Console,
        restart_delay_s: float = RESTART_DELAY_S,
        gateway: LocalGateway | None = None,
    ) -> None:
        self._gateway = gateway
        self._cluster = cluster
        self._console = console
        self._restart_delay_s = restart_delay_s
        self._restarts: dict[str, float] = {}  # name → the monotonic time at which it is restarted
        self._exit_codes: dict[str, int] = {}  # processes that exited by themselves, with their exit codes

    def run(self) -> int:
        """Supervise until all nodes have exited by themselves; return the exit code of the last."""
        while any(node.name not in self._exit_codes for node in self._cluster.nodes):
            if self._gateway is not None:
                self._supervise(self._gateway)
            for node in self._cluster.nodes:
                self._supervise(node)
            time.sleep(WATCH_INTERVAL_S)
        return list(self._exit_codes.values())[-1]

    def _supervise(self, program: LocalNode | LocalGateway) -> None:
        code = program.exit_code()
        if code is None or program.name in self._exit_codes:
            return
        if code >= 0:
            self._exit_codes[program.name] = code
            self._print(program, f"ended with exit code {code} and stays down: {program.last_log_line()}")
        elif program.name not in self._restarts:
            self._restarts[program.name] = time.monotonic() + self._restart_delay_s
            self._print(program, f"was killed by {signal.Signals(-code).name}")
        elif time.monotonic() >= self._restarts[program.name]:
            del self._restarts[program.name]
            if isinstance(program, LocalGateway):
                program.start()
            else:
                self._cluster.start_node(program)
            self._print(program, f"was started again, pid {program.pid}")

    def _print(self, program: LocalNode | LocalGateway, text: str) -> None:
        self._console.print(
            f"{time.strftime('%H:%M:%S')}  {program.name} {escape_text(text)}", markup=False, soft_wrap=True
        )
