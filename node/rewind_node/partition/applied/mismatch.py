"""The reason why an append is refused, as the answer to the client and as the record in the log."""

from typing import Any, NamedTuple

from rewind_cluster.protocol.client_messages import Code
from rewind_cluster.records import Refusal


class Mismatch(NamedTuple):
    """A difference between what an append expects and the state of the partition. `code` names the case.

    | `code`             | `name`   | `expected`              | `actual`                    |
    |--------------------|----------|-------------------------|-----------------------------|
    | `WRONG_VERSION`    | a stream | the expected version    | its version                 |
    | `EVENTS_DELETED`   | a stream | the expected version    | its first remaining version |
    | `STALE_MARK`       | a mark   | the append's value      | its value                   |
    | `CONDITION_FAILED` |          | the condition's `after` | the matching position       |
    | `UNDECIDED`        |          | the condition's `after` |                             |
    """

    code: Code
    name: str = ""
    expected: int = 0
    actual: int = 0
    duplicate_id: str = ""  # the ID, in hex, of an event of the request that is stored with other content

    @classmethod
    def of(cls, refusal: Refusal) -> Mismatch:
        """Return the reason of a logged refusal. The record has no code, so its other fields tell the case."""
        if not refusal.stream:
            code = Code.CONDITION_FAILED if refusal.actual else Code.UNDECIDED
        elif refusal.is_deleted:
            code = Code.EVENTS_DELETED
        else:
            code = Code.STALE_MARK if refusal.of_mark else Code.WRONG_VERSION
        return cls(code, refusal.stream, refusal.expected, refusal.actual)

    @property
    def is_of_condition(self) -> bool:
        """Whether the append's condition refuses it, rather than a version or a mark."""
        return self.code in (Code.CONDITION_FAILED, Code.UNDECIDED)

    def refusal(self, session: int, sequence: int, low: int) -> Refusal:
        """Return the record that refuses every attempt of an append. It leaves out `duplicate_id`."""
        of_mark, is_deleted = self.code is Code.STALE_MARK, self.code is Code.EVENTS_DELETED
        return Refusal(
            session, sequence, low, self.name, self.expected, self.actual, of_mark=of_mark, is_deleted=is_deleted
        )

    def answer(self, *, logged: bool) -> list[Any]:
        """Return the outcome of the append. `logged`: the refusal is in the log, so it holds for every retry."""
        answer = [int(self.code), self.name, self.expected, self.actual, logged]
        return [*answer, self.duplicate_id] if self.duplicate_id else answer
