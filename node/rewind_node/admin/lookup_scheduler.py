"""Lookup scheduling: a node runs lookups between loop iterations, one at a time, with a pause after each.

A *lookup* is a read-only query of the dashboard, such as a page of streams (`rewind_node.admin.lookups`).
Lookups take at most a twentieth of the loop's time, however many browsers send them, here or through other nodes.
A browser never wakes the loop; the scheduler polls for work when the loop runs anyway.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Protocol

from rewind_cluster.errors import ProtocolError
from rewind_cluster.protocol.peer_messages import PeerFound, PeerLookup
from rewind_node.admin.lookup_execution import best_node, find, find_contexts, find_usage, usage_node
from rewind_node.admin.lookups import LOOKUP_CODEC, FindContexts, FindUsage, LogLine, PartitionLookup, StatusWanted
from rewind_node.state import State
from rewind_node.storage.base.page_cache import WAITING

PAUSE_FACTOR = 19  # The pause is this many times as long as the work before it.
PAUSE_US_MAX = 2_000_000  # A longer pause would be due to a stopped process or a stalled disk, not to work.
POLL_INTERVAL_US = 10_000  # Polls are spaced out, because each is a system call.
IDLE_POLL_INTERVAL_US = 50_000  # This applies without a recent lookup. An idle node polls less often still.
RETRY_US = 1000  # A lookup that waits for the disk is repeated after this long at the earliest.
# After a lookup, the loop keeps waking to poll for this long, because a page needs several in a row.
ACTIVE_POLLING_US = 1_000_000
STATUS_WANTED = LOOKUP_CODEC.encode(StatusWanted())
LOOKUP_BYTES_MAX = 64 * 1024  # This has room for a page of streams with the longest names.


class HttpChannel(Protocol):
    """The channel to the HTTP process. Neither call blocks or raises."""

    def receive(self) -> list[bytes]:
        """Return the messages received since the last call."""

    def send(self, packed: bytes) -> None:
        """Send a message."""


class LookupScheduler:
    """Schedules lookups from the HTTP process and from other nodes. `clock` is monotonic, in microseconds."""

    def __init__(self, state: State, channel: HttpChannel, clock: Callable[[], int]) -> None:
        self._state = state
        self._channel = channel
        self._clock = clock
        self._due_us = 0
        self._polling_until_us = 0
        self.is_status_wanted = False  # The loop resets this when it has published the status.

    @property
    def deadline_us(self) -> int:
        """The time at which the loop should next wake up for lookups."""
        peers = self._state.peers
        if peers.to_links or peers.to_routes:
            return 0  # A forwarded lookup or an answer is waiting to be sent to a peer.
        # With nothing queued and no recent lookup, the loop is woken only rarely.
        is_active = peers.lookups or self._due_us < self._polling_until_us
        return self._due_us if is_active else self._due_us + ACTIVE_POLLING_US

    def work(self) -> None:
        """Answer or forward one lookup, unless the pause after the previous one is still running."""
        if self._state.now_us < self._due_us:
            return
        peers, began_us = self._state.peers, self._clock()
        for packed in self._channel.receive():
            if packed == STATUS_WANTED:
                self.is_status_wanted = True
            else:
                peers.lookups.append((None, packed))
        if not peers.lookups and not peers.lookup_answers:
            self._due_us = began_us + (POLL_INTERVAL_US if began_us < self._polling_until_us else IDLE_POLL_INTERVAL_US)
            return
        while peers.lookup_answers:
            self._channel.send(peers.lookup_answers.popleft())
        pause_us_min = 0
        if peers.lookups:
            oldest = peers.lookups.popleft()
            with suppress(ProtocolError):  # The lookup may be from a later version. Its sender will time out.
                if not self._handle(*oldest):
                    peers.lookups.appendleft(oldest)
                    pause_us_min = RETRY_US
        ended_us = self._clock()
        self._due_us = ended_us + max(pause_us_min, min(PAUSE_FACTOR * (ended_us - began_us), PAUSE_US_MAX))
        self._polling_until_us = self._due_us + ACTIVE_POLLING_US

    def _handle(self, route: bytes | None, packed: bytes) -> bool:
        """Handle a lookup that a peer has forwarded over `route`, or that the HTTP process has sent if that is None.

        Returns False if it waits for the disk.
        """
        state, lookup = self._state, LOOKUP_CODEC.decode(packed, LOOKUP_BYTES_MAX)
        if route is not None:
            return not isinstance(lookup, PartitionLookup | FindUsage) or self._answer(route, lookup)
        if isinstance(lookup, LogLine):
            (state.log.warning if lookup.is_warning else state.log.info)(lookup.text, **lookup.details)
        elif isinstance(lookup, FindContexts):
            self._channel.send(LOOKUP_CODEC.encode(find_contexts(state, lookup)))
        # There is no link if this node itself is the best.
        elif link := state.peers.link_to(self._answering_node(lookup)):
            state.peers.send(link, PeerLookup(state.cluster_id, packed))
        else:
            return self._answer(None, lookup)
        return True

    def _answering_node(self, lookup: PartitionLookup | FindUsage) -> str:
        return usage_node(self._state, lookup) if isinstance(lookup, FindUsage) else best_node(self._state, lookup)

    def _answer(self, route: bytes | None, lookup: PartitionLookup | FindUsage) -> bool:
        state = self._state
        found = find_usage(state, lookup) if isinstance(lookup, FindUsage) else find(state, lookup)
        if found is WAITING:
            return False
        if route is None:
            self._channel.send(LOOKUP_CODEC.encode(found))
        else:
            state.peers.reply(route, PeerFound(state.cluster_id, LOOKUP_CODEC.encode(found)))
        return True
