"""ReadIndex: linearizable reads, by a round of heartbeats that proves the leader still led after a read arrived.

A read is answered from state that includes everything committed when it arrived, and only after a majority has answered
a round of heartbeats begun since. None of that majority had a newer leader then, so nothing newer could have been
committed (Ongaro's thesis, section 6.4). No clock is involved. All reads of one loop iteration share a round. Rounds
are numbered within a term, from 1.
"""

FIRST_ROUND = 1  # A heartbeat with round 0 asks for no reply.


class ReadRounds:
    """One leader's rounds. `current` is the last one begun; it is `pending` until a majority has answered it."""

    def __init__(self) -> None:
        self.current = FIRST_ROUND
        self.requested = False  # A read is waiting for the next round to begin.
        self.pending = False
        self.confirmed = FIRST_ROUND

    def request(self) -> int:
        """Request a round that begins after this call, and return its number."""
        self.requested = True
        return self.current + 1

    def begin(self) -> None:
        """Begin the requested round."""
        self.requested = False
        self.current += 1
        self.pending = True

    def confirm(self, answered: int) -> int | None:
        """Record the highest round that a majority has answered, and return it if it is newly confirmed."""
        if answered <= self.confirmed:
            return None
        self.confirmed = answered
        self.pending = answered < self.current
        return answered
