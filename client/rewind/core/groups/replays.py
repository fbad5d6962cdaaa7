"""The replays of one claim. A *replay* is the redelivery of a parked event, which an operator has asked for.

The cluster lists the positions to replay when it grants a claim, and again in each answer to a report. A position is
*requested* until the read of its event begins. It is then *begun* until the cluster has confirmed its outcome, so that
an answer which still lists the position does not replay it twice.

Two more rules apply if the application has a pool, which works on several events at once:

- Only one replay is in flight at a time, because the cluster blames a crash on the partition's lowest replay. A replay
  that takes longer than `CALL_US` no longer counts as in flight.
- Replays and new events take turns, so that neither kind starves the other.
"""

from collections import deque

from rewind.core.groups.poison import CALL_US
from rewind.core.groups.report import NEVER_US, Report
from rewind.core.groups.window import EventState, OpenEvent
from rewind_cluster.protocol.group_messages import SettledIs

REPLAYS_MAX = 16  # this many parked events are being read or delivered at once


class Replays:
    """The positions that a claim replays. No position is both `requested` and `begun`."""

    def __init__(self, positions: list[int]) -> None:
        self.requested = set(positions)
        self.begun: set[int] = set()
        # If the last owner has crashed, the cluster has counted a failed attempt for this position.
        self._blamed = min(positions, default=0)
        self._last: OpenEvent | None = None  # in a pool, the replay that had the last turn
        self._has_had_turn = False  # whether no new event has been put ahead of the replays since that turn

    def begin(self) -> list[int]:
        """Return the positions whose events must be read now."""
        positions = sorted(self.requested)[: REPLAYS_MAX - len(self.begun)]
        self.requested.difference_update(positions)
        self.begun.update(positions)
        return positions

    def read_failed(self, position: int) -> None:
        """Forget a position whose event could not be read. The next answer to a report requests it again."""
        self.begun.discard(position)

    def report_confirmed(self, report: Report, answer: SettledIs) -> None:
        """End the replays that a report has settled or parked again, and take over the cluster's list of replays."""
        parked = [park.position for park in report.parks if park.position not in answer.unparked]
        self.begun.difference_update(report.replayed, parked)
        self.requested = set(answer.replays) - self.begun

    # ── turns in a pool ─────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def must_yield(self) -> bool:
        """Whether a new event, if there is one, goes before the next replay."""
        return self._has_had_turn or self._is_in_flight

    def yield_turn[E: OpenEvent](self, ready: deque[E]) -> bool:
        """Move the first new event in `ready` ahead of the replays, and return whether there was a new event."""
        if new := next((held for held in ready if not held.replayed), None):
            ready.remove(new)
            ready.appendleft(new)
            self._has_had_turn = False
        return new is not None

    def take_turn(self, replay: OpenEvent) -> bool:
        """Give a replay the turn, or return False while another is in flight. A blamed replay becomes a suspect."""
        if self._is_in_flight:
            return False
        self._last, self._has_had_turn = replay, True
        if replay.position == self._blamed:
            replay.suspect, self._blamed = True, 0
        return True

    @property
    def _is_in_flight(self) -> bool:
        return self._last is not None and self._last.state is EventState.DELIVERED

    @property
    def slow_from_us(self) -> int:
        """When the replay in flight stops holding the next one back, or `NEVER_US` if no replay is in flight."""
        return self._last.began_us + CALL_US if self._last is not None and self._is_in_flight else NEVER_US

    def tick(self, now_us: int) -> None:
        """Stop waiting for the replay in flight if it has taken too long."""
        if now_us >= self.slow_from_us:
            self._last = None
