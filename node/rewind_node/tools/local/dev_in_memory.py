"""`rewind-node dev --memory`: a `MemoryCluster` in the foreground. It uses nothing that only Linux has."""

import time

import click

from rewind_cluster.util.signals import interrupt_on_termination
from rewind_node.exits import AddressUnavailableError, NodeExit
from rewind_node.testing import MemoryCluster

WATCH_INTERVAL_S = 0.1  # On Windows, Ctrl-C interrupts a sleep, but not a wait for a thread.


def run_in_memory(*, partitions: int, port: int) -> int:
    """Serve until Ctrl-C or SIGTERM, and return the exit code."""
    try:
        with interrupt_on_termination(), _started(partitions, port) as cluster:
            click.echo(
                f"Rewind is up at 127.0.0.1:{port}: one node, without a dashboard.\n\n"
                f"  In another terminal, set REWIND_SERVERS=127.0.0.1:{port}. `rewind gateway` adds HTTP.\n"
                "  The events are only in memory. Ctrl-C stops the node, and discards them."
            )
            while cluster._thread.is_alive():  # noqa: SLF001 - of this package
                time.sleep(WATCH_INTERVAL_S)
    except KeyboardInterrupt:
        click.echo("Stopped.")
        return 0
    raise NodeExit("the node has failed, and its events are lost; please report the error above")


def _started(partitions: int, port: int) -> MemoryCluster:
    try:
        return MemoryCluster(partitions=partitions, port=port)
    except AddressUnavailableError as error:
        error.message = f"{error.message.replace('--listen ', '')}; --port-base N gives the node another port"
        raise
