"""Consumer group traffic between a client machine and the leaders, recorded from the wire.

Each claim, non-empty settlement and operator request is recorded when it is sent and again when it is answered. The
checker therefore need not trust the client library about what it sent, and when.
"""

from collections.abc import Callable, Container
from dataclasses import replace
from typing import Any

from histories.group_history import GroupRequestDone, SentRecord

from rewind_cluster.group_records import Claim, Replay, Reset, Settle
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, Code, Failed, Hello
from rewind_cluster.protocol.group_messages import (
    ClaimGroup,
    ClaimIs,
    GroupDone,
    ReplayParked,
    ResetGroup,
    SettledIs,
    SettleGroup,
)

ASKED = (ClaimGroup, SettleGroup, ResetGroup, ReplayParked)
ANSWERED = (ClaimIs, SettledIs, GroupDone, Failed)
REFUSALS = frozenset(
    {
        Code.NOT_LEADER,
        Code.NOT_READY,
        Code.DAMAGED,
        Code.OVERLOADED,
        Code.STORAGE_FULL,
        Code.DEADLINE_PAST,
        Code.CONTEXT_LAGGING,
    }
)  # with these nothing was logged; other codes can be the result of a logged request
NUMBERS_FROM = 10_000_000  # far from those of a machine's operations


LONG_ARRAY = 0xDC  # An array of 16 items or more has a header of three bytes, and a shorter one of one.
# The byte that follows the header in a message of these kinds: its code.
CODES = frozenset(kind.__struct_config__.tag for kind in (Hello, *ASKED, *ANSWERED))


class GroupTrafficRecorder:
    """Records one machine's group traffic in `group_requests`. `client` returns the current client number.

    `without_skips`: the groups whose resets must skip nothing, which the wire does not show.
    """

    def __init__(
        self,
        group_requests: list[GroupRequestDone],
        now_us: Callable[[], int],
        client: Callable[[], int],
        without_skips: Container[str] = (),
    ) -> None:
        self._group_requests = group_requests
        self._now_us = now_us
        self._client = client
        self._without_skips = without_skips
        self._in_flight: dict[tuple[str, int], int] = {}  # by address and request, where it is in `group_requests`

    def overhear(self, address: str, frame: bytes) -> None:
        """Record the first frame of a message to or from a node."""
        if frame[3 if frame[0] == LONG_ARRAY else 1] not in CODES:
            return
        message = CLIENT_CODEC.decode(frame)
        if isinstance(message, Hello):  # from here on request numbers restart, also of other requests
            self._in_flight = {at: place for at, place in self._in_flight.items() if at[0] != address}
        elif isinstance(message, ASKED):
            record = _record_of(message)
            if record is not None:
                self._in_flight[address, message.request] = len(self._group_requests)
                who = self._client(), NUMBERS_FROM + message.request, message.context, message.partition
                may_skip = not isinstance(record, Reset) or record.group not in self._without_skips
                self._group_requests.append(GroupRequestDone(*who, self._now_us(), None, record, may_skip=may_skip))
        elif isinstance(message, ANSWERED):
            place = self._in_flight.pop((address, message.request), None)
            if place is not None:
                self._group_requests[place] = self._answered(self._group_requests[place], message)

    def _answered(self, asked: GroupRequestDone, message: Any) -> GroupRequestDone:
        if isinstance(message, Failed):
            is_over = message.code == Code.FENCED and isinstance(asked.record, Settle)
            refused = message.code in REFUSALS
            return replace(asked, ended_us=self._now_us(), refused=refused) if is_over or refused else asked
        if isinstance(message, SettledIs) and message.unparked:
            return asked  # taken but for these
        answered = replace(asked, ended_us=self._now_us(), taken=True)
        if not isinstance(message, ClaimIs):
            return answered
        attempts = tuple((each.position, each.attempts) for each in message.attempts)
        return replace(answered, epoch=message.epoch, attempts=attempts)


def _record_of(message: Any) -> SentRecord | None:
    """Return a message as the log would store it, or None if it is only a heartbeat."""
    key = message.context, message.group
    if isinstance(message, ClaimGroup):
        return Claim(*key, message.member, message.start, message.max_attempts, 0, knows_waits=True)
    if isinstance(message, ResetGroup):
        return Reset(*key, message.checkpoint)
    if isinstance(message, ReplayParked):
        return Replay(*key, message.positions, message.discard)
    outcomes = (message.settled, message.attempts, message.parks, message.replayed, message.release, message.waits)
    return Settle(*key, message.epoch, *outcomes) if any(outcomes) else None
