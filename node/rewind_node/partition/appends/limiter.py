"""The limiter, which knows whether a context is full or has used up its rate, and refuses appends for that.

A rate is a token bucket for each node, which may go into *debt*: an append of any size passes while its context has
none, and is paid for afterwards. `rewind_node.core.handlers.held_appends` holds the appends that come meanwhile.
An append that is refused for its contents is charged too.

No limit stops a deletion or an append of marks alone, because they are the way out. Nor does one stop an attempt that
is in doubt, whose client could otherwise never learn the outcome.

Appends to a context with a rate stay out of batch coalescing, and get no more of a store's or a gateway's memory than
they leave free. Without a limit, nodes do not slice bulk appends for fairness, because that costs heavy writers half of
their rate.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from rewind_cluster.batches import AppendRun
from rewind_cluster.planning.limits import format_limit
from rewind_cluster.protocol.client_messages import Code, Limit
from rewind_node.network.clients import SendEpoch
from rewind_node.partition.replica import NodeServices

if TYPE_CHECKING:
    from rewind_cluster.control_records import ContextLimits

EVENT_COST_BYTES = 1024  # An event of any size takes a node about as long as this many bytes of a large one.
BURST_US = 1_000_000  # An idle context saves up its rate for this long.


def is_exempt(run: AppendRun) -> bool:
    """Return whether a run passes all limits."""
    return run.deletion is not None or not run.streams or run.open


class Limiter:
    """The limits at one node. `limits` is the map's own dictionary, once the node has a map."""

    def __init__(self, node: NodeServices, stored_bytes: Callable[[int], int]) -> None:
        self.limits: Mapping[int, ContextLimits] = {}
        self._node = node
        self._stored_bytes = stored_bytes
        self._paid_us: dict[tuple[int, int], float] = {}  # by context and rate, so that a new rate clears the debt

    def map_changed(self) -> None:
        """Forget the debts at former rates."""
        self._paid_us = {key: paid_us for key, paid_us in self._paid_us.items() if self.rate(key[0]) == key[1]}

    def rate(self, context: int) -> int:
        """Return a context's rate, 0 for none."""
        return self.limits[context].rate if context in self.limits else 0

    def restricts(self, context: int) -> bool:
        """Return whether a context's appends must be charged or refused, which no short form does."""
        return self.rate(context) > 0 or self.is_full(context)

    def is_full(self, context: int) -> bool:
        """Return whether a context has reached its limit on stored bytes."""
        return context in self.limits and 0 < self.limits[context].max_bytes <= self._stored_bytes(context)

    def paid_us(self, context: int) -> int:
        """Return the time from which a context has no debt."""
        return int(self._paid_us.get((context, self.rate(context)), 0))

    def charge(self, context: int, run: AppendRun) -> None:
        """Charge a run that was accepted, or refused for its contents."""
        if rate := self.rate(context):
            cost = len(run.events) + EVENT_COST_BYTES * (run.event_count or 1)
            saved_since_us = self._node.now_us - BURST_US
            paid_us = max(self._paid_us.get((context, rate), saved_since_us), saved_since_us)
            self._paid_us[context, rate] = paid_us + cost * 1e6 / rate

    def refuse(self, send_epoch: SendEpoch, context: int, runs: Sequence[AppendRun], limit: Limit) -> None:
        """Refuse runs because of a limit that their context has, and the rest of its send epoch."""
        name, max_bytes, rate = self.limits[context]
        if limit is Limit.RATE:
            code, text = Code.OVERLOADED, f"context {name!r} is over its rate limit of {format_limit(rate)} a second"
        else:
            code, text = Code.STORAGE_FULL, f"context {name!r} has reached its limit of {format_limit(max_bytes)}"
        send_epoch.client.refuse_epoch((send_epoch.partition, context), send_epoch.epoch)
        self._node.outbox.refuse_uncounted(send_epoch, runs, (code, text, name, limit))
        self._node.metrics.contexts[context].refusals[limit.value] += sum(run.append_count for run in runs)
