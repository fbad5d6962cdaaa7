"""The checklist's question to the addresses of the old nodes: whether anything but the new cluster still runs there.

A process that accepts a connection runs, whether it then answers, refuses the key or hangs. An address that accepts
none may also be behind a firewall, so the result says what was seen.
"""

import socket
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from rewind.cli.cluster_operator import ClusterOperator
from rewind.errors import RewindError
from rewind.urls import Target
from rewind_cluster.util.addresses import split
from rewind_cluster.util.interruptible import start_in_thread

CONNECT_S = 3.0  # This allows for a lost packet on the way to another continent.


class OldNode(NamedTuple):
    """What was found at an address. `is_off` is None if its name cannot be resolved."""

    is_off: bool | None
    text: str


def ask_old_nodes(target: Target, addresses: Sequence[str], cluster_id: str) -> list[OldNode]:
    """Ask each address by itself, all at once. `target` and `cluster_id` are those of the new cluster."""
    asked = [start_in_thread(partial(_ask, target, address, cluster_id)) for address in addresses]
    return [each.result() for each in asked]


def _ask(target: Target, address: str, cluster_id: str) -> OldNode:
    try:
        socket.create_connection(split(address), CONNECT_S).close()
    except (socket.gaierror, UnicodeError) as error:
        return OldNode(None, f"{address} cannot be resolved ({error})")
    except OSError as error:
        return OldNode(True, f"{address} accepts no connection ({error.strerror or error})")
    try:
        with ClusterOperator(replace(target, addresses=(address,))) as operator:
            found = operator.status()["cluster_id"]
    except RewindError as error:
        return OldNode(False, f"something runs at {address}: stop it, unless it is no old node ({error})")
    if found == cluster_id:
        return OldNode(True, f"{address} belongs to this cluster now")
    return OldNode(False, f"a node of {f'cluster {found}' if found else 'no cluster'} runs at {address}: stop it")
