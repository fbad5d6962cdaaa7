"""ReadIndex: a round of heartbeats proves that the leader still led after a read arrived.

A read is answered from state that includes everything committed when it arrived, and only after a majority has
answered a round of heartbeats begun since: none of them had a newer leader then, so nothing newer could have been
committed (Ongaro's thesis, section 6.4). No clock is involved. All reads of one turn share a round. Rounds are
numbered within a term, from 1.
"""

FIRST_ROUND = 1  # 0 in a heartbeat asks for no answer


class ReadRounds:
    """One leader's rounds. `current` is the last one begun; it is `pending` until a majority has answered it."""

    def __init__(self) -> None:
        self.current = FIRST_ROUND
        self.requested = False  # to be begun with the next messages
        self.pending = False
        self.confirmed = FIRST_ROUND

    def request(self) -> int:
        """Return the number of the next round to begin, which will be after this call."""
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
