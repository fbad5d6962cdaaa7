"""Counts of Python calls, which show a slowdown whatever the machine's speed. Work in native code is not counted."""

import re
import sys
from collections.abc import Callable
from functools import wraps
from time import monotonic
from typing import Any

from call_counts import counting_calls, uncounted

from chaos.soak.site import Journal, Site
from rewind_node.core.node import Node
from rewind_node.maintenance.scrub import Scrub
from rewind_node.partition.applied.applying import EventIndex
from rewind_node.partition.data_partition import DataPartition
from rewind_node.partition.read_replies import ReadReplies

ACCOUNT = re.compile(rb"account-\d")  # Only commands read and append to `bank.ACCOUNTS` by their names.
# Each has a test of its arguments. Work that must grow with the data, such as `forget` or an export, is not among them.
IN_NODES = {
    "read": (ReadReplies, "_serve_stream", lambda _self, _client, message: ACCOUNT.match(message.stream.encode())),
    "append": (DataPartition, "append_single", lambda _self, _client, _batch, head, _events: ACCOUNT.search(head)),
    "apply": (EventIndex, "apply", None),
    "maintenance": (Node, "_maintain", None),
}


def counted(site: Site, name: str, function: Callable[..., Any], is_wanted: Callable | None = None) -> Callable:
    """Return a function that journals how many calls it has made in its own thread."""

    @wraps(function)
    def counting(*arguments: object, **named: object) -> Any:
        if sys.getprofile() or (is_wanted and not is_wanted(*arguments)):
            return function(*arguments, **named)
        with counting_calls() as calls:
            result = function(*arguments, **named)
        site.write(Journal.CALLS, monotonic(), name, len(calls))
        return result

    return counting


def count_in_node(site: Site) -> None:
    """Make the node of this process journal its counts."""
    for name, (owner, method, is_wanted) in IN_NODES.items():
        setattr(owner, method, counted(site, name, getattr(owner, method), is_wanted))
    Scrub.work = uncounted(Scrub.work)  # It is a part of the maintenance, but begins only after the first window.
