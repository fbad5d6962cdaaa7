"""History records of consumer groups: deliveries to members, and group requests to the cluster.

The first are recorded in the application, the second on the wire. They are independent, so the checker can verify that
a client sends nothing to the cluster that its application has not asked for.
"""

from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from rewind_cluster.group_records import Claim, Replay, Reset, Settle

ACK = "ack"
NACK = "nack"
PARK = "park"
POSTPONE = "postpone"  # like a nack, but it counts no attempt


class RecordedDelivery(NamedTuple):
    """One delivery to an application.

    `verdict`: the application's final ack, nack or park, "" for none; `verdict_us`: its time; `counts`: that call's
    result. `retry_after_us`: the delay of a nack. `kept`: the cluster had the feature level to store that delay.
    """

    epoch: int
    position: int
    id: str
    digest: str
    attempt: int
    replayed: bool
    at_us: int
    verdict: str = ""
    verdict_us: int = 0
    counts: bool = False
    retry_after_us: int = 0
    kept: bool = False

    @property
    def failures(self) -> int:
        """The number of failed attempts that its nack or postponement reports."""
        return self.attempt - (self.verdict == POSTPONE)


@dataclass(frozen=True, slots=True)
class MemberDone:
    """The deliveries to one incarnation of a member in one partition, in order.

    `member` is its ID in hexadecimal digits, `start` the position after which the group would begin if it was new.
    """

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int
    group: str
    member: str
    start: int
    max_attempts: int
    handed: tuple[RecordedDelivery, ...] = ()
    types: tuple[str, ...] | None = None
    prefix: str = ""


SentRecord = Claim | Settle | Reset | Replay


@dataclass(frozen=True, slots=True)
class GroupRequestDone:
    """One group request to a partition's leader, as the log would record it, and its response.

    `ended_us` is None if there was no response or the outcome is in doubt. `taken`: it was accepted. `refused`: this
    attempt had no effect. Neither: the claim has ended. `epoch` and `attempts` are from the response to a claim.
    """

    client: int
    number: int
    context: int
    partition: int
    begun_us: int
    ended_us: int | None
    record: SentRecord
    taken: bool = False
    epoch: int = 0
    attempts: tuple[tuple[int, int], ...] = ()
    refused: bool = False
    may_skip: bool = True  # False for a reset that must pass no unsettled event


_RECORD_TYPES: dict[str, type[Any]] = {each.__name__: each for each in (Claim, Settle, Reset, Replay)}


def pack_group_request(record: SentRecord) -> list[Any]:
    """Return a request as a JSON value."""
    fields = [field.hex() if isinstance(field, bytes) else msgspec.to_builtins(field) for field in record]
    return [type(record).__name__, *fields]


def unpack_group_request(packed: list[Any]) -> SentRecord:
    """Return the request that `pack_group_request` has encoded."""
    name, *fields = packed
    if name == "Claim":
        fields[2] = bytes.fromhex(fields[2])
    elif name == "Settle":
        return msgspec.convert(fields, Settle)
    record: SentRecord = _RECORD_TYPES[name](*fields)
    return record
