"""The source of a runner: the events that its filter selects, from a subscription or from a read."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from rewind.app.base.logs import log
from rewind.app.base.runtimes import Runtime, resolve
from rewind.app.base.store_access import AnySubscription
from rewind.app.projections.backlogs import CLAIM_PAUSE_S, Backlog
from rewind.app.projections.checkpoints.positions import positions_of
from rewind.app.projections.status import Status, held_partitions
from rewind.core.base.seen import Seen
from rewind.errors import EventsDeleted
from rewind.events import Event


class Source:
    """The events that `selection`, the filter of `subscribe` and `read_all`, lets through. No field changes."""

    def __init__(self, runtime: Runtime, status: Status, selection: dict[str, Any]) -> None:
        self._runtime, self._status, self.selection = runtime, status, selection

    async def subscribe(self, start: str, seen: dict[int, Seen]) -> AnySubscription:
        """Subscribe, unless the cluster has lost one of the `seen` events, which the read model may have."""
        if not start:
            seen.clear()
        await self._runtime.verify_seen(seen)
        return await resolve(self._runtime.store.subscribe(after=start or None, **self.selection))

    async def read_to_end(self, backlog: Backlog) -> None:
        """Commit all events after a new backlog's start, or wait until parallel runners have."""
        start, selection = backlog.start, dict(self.selection)
        reader = self._runtime.store.read_all(after=start or None, ordered=selection.pop("ordered", False), **selection)
        seen, is_complete = dict[int, Seen](), False
        held: Sequence[int] = ()
        while True:
            while not is_complete and (room := backlog.room):
                backlog.add(events := await self._runtime.take(reader, room))
                if is_complete := len(events) < room:
                    seen = await self._last_skipped(start, backlog, reader.checkpoint)
            if (end := reader.checkpoint) != backlog.start:
                await backlog.commit(end, seen, is_complete=is_complete)
            if is_complete and backlog.start == end:
                return
            if held != (held := held_partitions(backlog)) and held:
                log.warning("%s", self._status.held_up(held))
            if not backlog.is_busy and (is_complete or not backlog.room):
                await self._runtime.sleep(CLAIM_PAUSE_S)

    async def _last_skipped(self, start: str, events: Iterable[Event], end: str) -> dict[int, Seen]:
        """Ask for the events at the checkpoint `end` that the filter may have skipped, because a read omits them."""
        if not (self.selection["prefix"] or self.selection["types"]):
            return {}
        known = (positions_of(start) if start else {}) | {event.partition: event.position for event in events}
        skipped = {partition: at for partition, at in positions_of(end).items() if at > known.get(partition, 0)}
        return await self._runtime.find_seen(skipped)

    async def expired_positions(self) -> dict[int, int]:
        """Return the position up to which each partition has expired."""
        # A subscription's checkpoint would move on before it is read.
        reader = self._runtime.store.read_all(limit=0, ordered=False)
        await self._runtime.consume(reader, bool)
        return positions_of(reader.checkpoint)

    @contextmanager
    def explaining_expiry(self) -> Iterator[None]:
        """Replace the advice of a store's reader, which a projection cannot follow."""
        try:
            yield
        except EventsDeleted as error:
            if error.checkpoint is None:
                raise
            raise EventsDeleted(
                f"projection {self._status.name!r} is behind events that have expired: give it skip_expired=True to "
                "go on without them",
                checkpoint=error.checkpoint,
            ) from None
