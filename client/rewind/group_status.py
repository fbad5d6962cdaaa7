"""The state of consumer groups as programs see it: lag, members and parked events."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from rewind.events import Event


@dataclass(frozen=True, slots=True)
class GroupPartition:
    """A consumer group's state in one partition.

    Attributes:
        owner: The ID of the member that holds the partition, or None.
        epoch: A number that rises with each change of owner.
        checkpoint: All positions up to this one are acknowledged or parked. With a lag, the oldest unsettled event is
            at `checkpoint + 1`.
        head: The newest position.
        lag: The number of events that are neither acknowledged nor parked.
        waiting: The number of events that have failed, and are to be delivered again.
        parked: The number of events that are parked (dead-lettered).
        replaying: The number of parked events that are to be delivered once more.
        attempts: How often the oldest unsettled event has failed, if its leader reports that.
        retry_in: The seconds until the oldest unsettled event is retried.

    Comparisons ignore `attempts` and `retry_in`. `GroupStatus` has the same counts for the whole group.
    """

    owner: str | None
    epoch: int
    checkpoint: int
    head: int
    lag: int
    waiting: int
    parked: int
    replaying: int
    attempts: int | None = field(default=None, compare=False)
    retry_in: float = field(default=0.0, compare=False)


@dataclass(frozen=True, slots=True)
class GroupMember:
    """A live member of a consumer group.

    `label`: its host and process ID. `holds`: the partitions that it has; `assigned`: those that it should have.
    `wanted`: its filter in words, empty if it is not known.
    """

    id: str
    label: str
    holds: tuple[int, ...]
    assigned: tuple[int, ...]
    wanted: str


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """A consumer group's progress, from `Store.group_status` or `Store.groups`.

    Attributes:
        name: The name of the group.
        lag: The number of events that are neither acknowledged nor parked.
        waiting: The number of events that have failed, and are to be delivered again.
        parked: The number of events that are parked (dead-lettered).
        replaying: The number of parked events that are to be delivered once more.
        partitions: The same counts by partition, for the partitions that the group has started on.
        members: The live members. `Store.groups` leaves them out.
    """

    name: str
    lag: int
    waiting: int
    parked: int
    replaying: int
    partitions: Mapping[int, GroupPartition]
    members: tuple[GroupMember, ...]


@dataclass(frozen=True, slots=True)
class ParkedEvent:
    """An event that a consumer group has given up on (a dead letter), from `Store.parked`.

    `attempts`: how often it has failed. `replaying`: a replay was requested and is not acknowledged yet.
    If the event was deleted or has expired, `event` has only its partition and position, and `event.erased` is true.

    `reason` may quote the event, so it is removed with the event's content, and has left the files by `gone_before`.
    After an erasure of fields, it goes with the partition's next log snapshot, usually within seconds. A reason that
    quotes another event is not recognized.
    """

    event: Event
    reason: str
    attempts: int
    replaying: bool
