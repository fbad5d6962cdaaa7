"""The reads of a command on streams: the first one, the confirmation of its answer, and the outcome of a repetition.

A refusal, a no-op or a repetition appends nothing, so it is returned only once a linearizable read has confirmed the
entries that it came from. A command's first read is therefore no more than a guess, like the cache, and `first_reads`
chooses its consistency. Every other read is linearizable.
"""

from collections.abc import Iterable
from functools import partial
from itertools import batched
from typing import Any

from rewind.app.base.overlapping import overlapping
from rewind.app.base.runtimes import Runtime
from rewind.app.commands.cache import Borrowed
from rewind.app.commands.first_reads import FirstReads
from rewind.app.commands.folding import Loader
from rewind.app.commands.outcomes import REPEATED_REACTION, START_OVER, NoOutcome, Outcome
from rewind.app.commands.requests import Request
from rewind.app.frozen_formats.command_ids import event_ids
from rewind.errors import DuplicateEventId
from rewind.events import ANY

READS_MAX = 16  # So many streams of one command are read at a time. Each holds up to two chunks of 1 MiB.


class CommandReads[S]:
    """Reads the streams of one command into its borrowed entries. A read may replace an entry, so keep none over it."""

    def __init__(
        self, runtime: Runtime, loader: Loader[S, Any], request: Request, borrowed: Borrowed[S], first_reads: FirstReads
    ) -> None:
        self.loader = loader
        self.first_reads = first_reads
        self._runtime = runtime
        self._request = request
        self._borrowed = borrowed
        self._is_confirmed = False  # whether all entries were true at one instant since the command began

    def unread(self) -> list[str]:
        """Return the streams whose entries are missing, or too old to decide on. Drop those that lack needed IDs."""
        request, entries, unread = self._request, self._borrowed.entries, []
        for stream in request.keys:
            entry = entries.get(stream)
            if entry and entry.began_at and not self.loader.has_ids(entry):
                del entries[stream]
                entry = None
            # An expected version needs a read, because the cache may be behind the caller.
            if not entry or request.expected != ANY or not entry.freshness.may_append_unread():
                unread.append(stream)
        return unread

    def may_lag(self) -> bool:
        """Return whether the first read need not be linearizable, because it would probably confirm no answer."""
        keys, expected = self._request.keys, self._request.expected
        if len(keys) > 1:  # Several streams need a second read anyway.
            return True
        for stream, entry in self._borrowed.entries.items():
            is_outdated = expected != ANY and expected < entry.version and not entry.is_unchanged_since(expected)
            if is_outdated or keys[stream] in entry.commands:
                return False
        return self.first_reads.may_lag

    async def read(self, streams: Iterable[str], *, may_lag: bool = False) -> None:
        """Read streams, with the requests for several in flight together, or raise if the deadline has passed."""
        for group in batched(streams, READS_MAX, strict=False):
            self._request.deadline.left_s()
            if len(group) == 1:
                await self.read_even_if_late(*group, may_lag=may_lag)
            else:
                runtime = overlapping(self._runtime)
                await runtime.run_all([partial(self._read_beside, runtime, each, may_lag=may_lag) for each in group])

    async def read_even_if_late(self, stream: str, *, may_lag: bool = False) -> None:
        """Read one stream, even if the deadline has passed."""
        await self._borrowed.fold(self.loader, stream, may_lag=may_lag)
        # Several streams are not read at one instant.
        self._is_confirmed = len(self._request.keys) == 1 and self._borrowed.entries[stream].freshness.is_confirmed

    async def _read_beside(self, runtime: Runtime, stream: str, *, may_lag: bool) -> None:
        await self._borrowed.fold(self.loader.on(runtime), stream, may_lag=may_lag)
        self._request.deadline.left_s()  # The other folds would not notice it before their first slice ends.

    async def confirm(self) -> bool:
        """Return whether a linearizable read confirms the entries. If it does not, that read has updated them."""
        request = self._request
        first, *others = (self._borrowed.entries[stream].freshness for stream in request.keys)
        # The read of another call counts too, if it was sent while this command waited for the stream.
        if not (self._is_confirmed or (not others and first.is_confirmed_since(request.deadline.began_s))):
            before = self.extents()
            await self.read(request.keys)
            if before != self.extents():
                return False
        self.first_reads.note_unwritten()
        return True

    def extents(self) -> dict[str, tuple[int, int, int]]:
        """Return where each entry begins and ends. Versions alone would not show a stream that has begun again."""
        entries = self._borrowed.entries
        return {name: (each.first_version, each.position, each.timestamp) for name, each in entries.items()}

    async def first_outcomes(self) -> list[Outcome[S, Any]] | NoOutcome:
        """Return the outcomes of the first execution, for a command whose key is in one of the entries."""
        if not await self.confirm():
            return START_OVER
        if self._request.cause:
            return REPEATED_REACTION
        keys, entries = self._request.keys, self._borrowed.entries
        written = [(stream, key) for stream, key in keys.items() if key and key in entries[stream].commands]
        if len(written) < len(keys):
            stream, key = written[0]
            versions = entries[stream].commands[key]
            event_id = event_ids(key, len(versions))[0]
            assert event_id is not None
            raise DuplicateEventId(stream, event_id, versions.start, "from a command with this id on other streams")
        found = [await self.loader.first_outcome(stream, key, entries[stream]) for stream, key in written]
        outcomes = [outcome for outcome in found if outcome]
        if len(outcomes) == len(written):
            return outcomes
        entries.clear()  # The command's ID has just been deleted.
        await self.read(keys)
        return START_OVER
