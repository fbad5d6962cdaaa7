"""First reads: whether a command reads its state with `consistency="leader"`, or linearizably.

| round trips of a command that | after a read at the leader | after a linearizable read |
|-------------------------------|----------------------------|---------------------------|
| appends                       | 3                          | 4                         |
| appends nothing               | 3, with its confirmation   | 2                         |

The choice comes before the decision, so it follows the latest commands. It changes no answer. Sending both reads at
once would cost every command that appends a request, and its leader a round of heartbeats.
"""

UNWRITTEN_MIN = 2  # With 1, commands that alternate between the two kinds would always choose wrongly.


class FirstReads:
    """The choice for the commands of one `Commands`. Any thread may use it, because a lost update does no harm."""

    def __init__(self) -> None:
        self.may_lag = True
        self._unwritten = 0  # the latest commands in a row that were refusals, no-ops or repetitions

    def note_append(self) -> None:
        """Record that a command has events to append."""
        self._unwritten, self.may_lag = 0, True

    def note_unwritten(self) -> None:
        """Record that a command's answer rests on a linearizable read."""
        self._unwritten += 1
        self.may_lag = self._unwritten < UNWRITTEN_MIN
