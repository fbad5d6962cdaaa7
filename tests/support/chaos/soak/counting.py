"""Counts of Python calls, which show a slowdown whatever the machine's speed. Work in native code is not counted."""

import random
import sys
from collections.abc import Callable
from functools import wraps
from time import monotonic
from typing import Any

from chaos.soak.site import Journal, Site
from rewind_node.core.node import Node
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.read_replies import ReadReplies

COUNTED_SHARE = 0.25  # A counted call takes about twice as long.
# Work that must grow with the data, such as `forget`, a defragmentation or a full backup, is not among these.
IN_NODES = {
    "read": (ReadReplies, "_serve_stream"),
    "append": (DataPartition, "append_single"),
    "apply": (EventIndex, "apply"),
    "maintenance": (Node, "_maintain"),
}


def counted(site: Site, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that now and then journals how many calls it has made in its own thread."""

    @wraps(function)
    def counting(*arguments: object) -> Any:
        if sys.getprofile() or random.random() >= COUNTED_SHARE:
            return function(*arguments)
        events: list[str] = []
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            return function(*arguments)
        finally:
            sys.setprofile(None)
            site.write(Journal.CALLS, monotonic(), name, events.count("call") + events.count("c_call"))

    return counting


def count_in_node(site: Site) -> None:
    """Make the node of this process journal its counts."""
    for name, (owner, method) in IN_NODES.items():
        setattr(owner, method, counted(site, name, getattr(owner, method)))
