"""Consumer groups: the messages of members and operators, and every limit and time of groups.

Members of a group share the partitions of a context. Three kinds of requests, each to the leader of the partition it
names:

* `AttendGroup` goes to the group's coordinator, the partition that owns the slot of the group's name, and asks which
  partitions a member should have. It only advises: nothing is lost where two members are told of the same one.
* `ClaimGroup` takes a partition. Whoever is granted the claim gets an epoch, the index of the log's entry that granted
  it, and every later word about the partition carries it. A word with an older epoch is refused as FENCED and changes
  nothing, so one member's work cannot undo another's, whatever clocks say.
* `SettleGroup` says how deliveries ended, and by the same that the member lives. It is logged, and answered when it is
  applied. Saying the same twice is saying it once, so all of these may be sent again after a lost answer.

A position is *settled* when it needs no delivery any more: it was acknowledged, parked, or a filter took it out. The
*checkpoint* is the position up to which all are settled. A *parked* event waits for an operator and holds nothing up.

From feature level `V0_3` on the cluster also keeps what waits, see `Waits`: the delays of events that were given back,
and the *backlogs* of streams that the owner has passed over so that other streams can go on.

Theory: Gray and Cheriton, "Leases", 1989, for who may claim when; the epoch is the sequencer of Burrows, "The Chubby
lock service for loosely-coupled distributed systems", 2006, so that safety does not rest on the lease.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any, NamedTuple, TypeVar

from rewind_cluster import feature_levels
from rewind_cluster.client_messages import CLIENT_CODEC
from rewind_cluster.errors import ProtocolError, TooLargeError
from rewind_cluster.names import TYPES_MAX, check_identifier, check_stream_name, check_type_name
from rewind_cluster.wire import UINT_MAX, check_shape, message

MEMBER_BYTES = 16  # a member's ID is random: two never meet
NO_MEMBER = b""
WANTED_BYTES_MAX = 32 * 1024  # of a filter that a member tells: beside what it holds, within a request's 64 KiB
WANTED_CHARACTERS_MAX = 500  # of a filter as people read it: a thousand members fit into one answer
LABEL_CHARACTERS_MAX = 100  # of what a member calls itself, for operators: a host's name and a process ID
REASON_CHARACTERS_MAX = 200  # why an event was parked: a line; the whole story belongs in the application's log
ATTEMPTS_MAX = 1000  # counted of one event, and so what `max_attempts` can be: beyond it nothing will change

GROUPS_MAX = 100  # with a state in one partition, all contexts together; each may take 1 MB where all is parked
GROUP_WINDOW = 1024  # unsettled positions that a member keeps in hand: so many holes can be between settled ranges
PARKED_MAX = 1000  # of one group in one partition: who parks more should be repaired before
SETTLE_RANGES_MAX = GROUP_WINDOW  # in one message; with the limits below it stays within a request's 64 KiB
SETTLE_ATTEMPTS_MAX = 256
SETTLE_PARKS_MAX = 20
SETTLE_REPLAYS_MAX = 256
SETTLE_DELAYS_MAX = 256
BACKLOGS_BYTES_MAX = 16 * 1024  # of a claim's backlogs, which go in one message: 57 with the longest names, 227 with 40
BACKLOG_BYTES = 32  # of one on the wire, beside its stream's name
DELAY_MAX_US = 86_400 * 1_000_000  # what waits holds its stream up, and a place in the window
MEMBERS_MAX = 1024  # of one group: there are no more partitions
COORDINATED_MAX = 1000  # groups with members at one coordinator
LISTED_MAX = 500  # parked events in one answer

GROUP_HEARTBEAT_US = 1_000_000  # a member attends, and settles what it holds, at least so often
GROUP_LEASE_US = 5_000_000  # a claim whose member was silent for so long may be taken over; five heartbeats
MEMBER_EXPIRY_US = 5_000_000  # a coordinator forgets a member that did not attend for so long
COORDINATOR_PATIENCE_US = 3_000_000  # a new coordinator moves nothing until all members had time to attend


@message(CLIENT_CODEC, 60)
class AttendGroup:
    """Asks the coordinator which partitions a member should have, and tells it which it holds or is claiming.

    `leaving`: the member is about to end and wants none. `member` is its ID, `label` its name for operators. `wanted`:
    which events it hands out, as `Wanted`; None where it does not say, or that is over `WANTED_BYTES_MAX`.
    """

    request: int
    partition: int
    context: int
    group: str
    member: bytes
    label: str
    holds: list[Any]
    leaving: bool
    deadline_us: int
    wanted: list[Any] | None = None


@message(CLIENT_CODEC, 61)
class AssignmentIs:
    """The partitions that a member should have now, ascending. Those it holds beside them it MUST release soon.

    `unlike`: another member that wants other events, and which, for people; empty if there is none.
    """

    request: int
    partitions: list[Any]
    members: int
    unlike: str = ""


@message(CLIENT_CODEC, 62)
class ClaimGroup:
    """Claims a partition for a member. A group that is new to it begins after position `start`.

    An event whose consumers vanish `max_attempts` times is parked when the last of them is replaced. `level`: the
    feature level that the member knows. A member below `V0_3` knows no backlogs, so for it the group goes back to the
    first event of the earliest one.
    """

    request: int
    partition: int
    context: int
    group: str
    member: bytes
    start: int
    max_attempts: int
    deadline_us: int
    level: int = feature_levels.FIRST


@message(CLIENT_CODEC, 63)
class ClaimIs:
    """The claim was granted: deliver what is beyond the checkpoint and not settled.

    `settled`: `[[first, last], …]` beyond the checkpoint; `attempts`: `[[position, attempts], …]` of unsettled ones;
    `replays`: parked positions that are to be delivered once more. All that has failed waits now: it MUST be said that
    one does not wait any more, and the answer be there, before it is delivered again.

    `level`: the cluster's feature level. `delays`: rows as `Delay`, with the time that is left, which may be 0. A
    failed position without a row was not given back: it may have ended its consumer. `backlogs`: rows as `Backlog`.
    """

    request: int
    partition: int
    epoch: int
    checkpoint: int
    settled: list[Any]
    attempts: list[Any]
    replays: list[Any]
    level: int = feature_levels.FIRST
    delays: list[Any] | None = None
    backlogs: list[Any] | None = None


@message(CLIENT_CODEC, 64)
class SettleGroup:
    """Says what has happened since; all lists may be empty, and it is then a sign of life.

    `settled`: `[[first, last], …]`, ascending, that were acknowledged or filtered out. `attempts`: `[[position, count,
    waiting], …]` that failed so often; `waiting`: not in the application's hands until its delay is over. `parks`:
    `[[position, attempts, reason], …]`; parking settles. `replayed`: parked positions whose replay was acknowledged.
    `release`: all of it is said, and the claim is given up. `waits`: as `Waits`, once an answer has shown that the
    cluster has the level for it.
    """

    request: int
    partition: int
    context: int
    group: str
    epoch: int
    settled: list[Any]
    attempts: list[Any]
    parks: list[Any]
    replayed: list[Any]
    release: bool
    deadline_us: int
    waits: list[Any] | None = None


@message(CLIENT_CODEC, 65)
class SettledIs:
    """Everything said was taken, but what is in `unparked`: positions for which there is no room among the parked.

    Those are as unsettled as before. `replays` and `level` as in `ClaimIs`.
    """

    request: int
    partition: int
    checkpoint: int
    unparked: list[Any]
    replays: list[Any]
    level: int = feature_levels.FIRST


@message(CLIENT_CODEC, 66)
class ListGroups:
    """Asks for the groups that have a state in a partition, or for one of them where `group` is not None."""

    request: int
    partition: int
    context: int
    group: str | None
    deadline_us: int


@message(CLIENT_CODEC, 67)
class GroupsAre:
    """Rows as `GroupRow`; and as `MemberRow`, where one group was asked for and this is its coordinator."""

    request: int
    groups: list[Any]
    members: list[Any]


@message(CLIENT_CODEC, 68)
class ResetGroup:
    """Puts a group's checkpoint elsewhere: what is beyond is delivered (again). Ends the claim; makes the group if new.

    Parked positions up to it stay parked; those beyond are forgotten, because they will be delivered.
    """

    request: int
    partition: int
    context: int
    group: str
    checkpoint: int
    deadline_us: int


@message(CLIENT_CODEC, 69)
class DeleteGroup:
    """Forgets a group in a partition. HELD while a member is alive; done if there is none of this name."""

    request: int
    partition: int
    context: int
    group: str
    deadline_us: int


@message(CLIENT_CODEC, 70)
class ListParked:
    """Asks for the parked events of a group beyond position `after`, ascending."""

    request: int
    partition: int
    context: int
    group: str
    after: int
    count_max: int
    deadline_us: int


@message(CLIENT_CODEC, 71)
class ParkedAre:
    """Rows as `ParkedRow`. `more`: ask again after the last."""

    request: int
    parked: list[Any]
    more: bool


@message(CLIENT_CODEC, 72)
class ReplayParked:
    """Has parked events delivered once more, out of their stream's order; or, with `discard`, forgets them.

    `positions`: which, None for all. Those that are not parked are passed over. An event stays parked until its replay
    is acknowledged.
    """

    request: int
    partition: int
    context: int
    group: str
    positions: list[Any] | None
    discard: bool
    deadline_us: int


@message(CLIENT_CODEC, 73)
class GroupDone:
    """A reset, a deletion or a replay was taken; `count`: how many parked events, or groups, it concerned."""

    request: int
    count: int


class Attempt(NamedTuple):
    """How often an unsettled position has failed. `waiting`: it is to be delivered again later, not yet."""

    position: int
    attempts: int
    waiting: bool


class Park(NamedTuple):
    """A position that is given up, and why."""

    position: int
    attempts: int
    reason: str


class Delay(NamedTuple):
    """How much longer a position that was given back waits. A duration, so that no client's wall clock matters."""

    position: int
    delay_us: int


class Backlog(NamedTuple):
    """The events of a stream from `version` to `last_version`: they are unsettled, even within settled ranges.

    `position` is that of the first of them if `exact`, else a lower bound.
    """

    stream: str
    version: int
    last_version: int
    position: int
    exact: bool


class Waits(NamedTuple):
    """The part of a settlement that is about waiting events. It replaces what the owner has reported before.

    `sequence` rises within a claim, so that a late copy replaces nothing. `blocked_below`: unsettled positions below it
    are behind a waiting event of their stream, so the owner cannot die of them; 0 if nothing waits. `delays`: those
    that are new. `backlogs`: all of them, or None if they are unchanged.
    """

    sequence: int
    blocked_below: int
    delays: Sequence[Delay]
    backlogs: Sequence[Backlog] | None


class ParkedRow(NamedTuple):
    """A row of `ParkedAre`. `replaying`: its replay was asked for and not yet acknowledged."""

    position: int
    attempts: int
    reason: str
    replaying: bool


class GroupRow(NamedTuple):
    """A row of `GroupsAre`: a group in one partition. `owner` is empty while nobody holds it.

    `head` is the context's newest position; `settled` counts positions beyond the checkpoint; `waiting` those that have
    failed and are not settled; `parked` and `replaying` count events.
    """

    group: str
    owner: bytes
    epoch: int
    checkpoint: int
    head: int
    settled: int
    waiting: int
    parked: int
    replaying: int

    @property
    def lag(self) -> int:
        """How many positions are not settled."""
        return self.head - self.checkpoint - self.settled


class MemberRow(NamedTuple):
    """A member as its coordinator knows it: the partitions it said it holds, and those it should have.

    `wanted`: which events it wants, for people; empty where it, or the coordinator, does not say.
    """

    member: bytes
    label: str
    holds: Sequence[int]
    assigned: Sequence[int]
    wanted: str = ""


class Wanted(NamedTuple):
    """Which events a member hands out: of these types, None for all, in streams whose names begin with `prefix`."""

    types: frozenset[str] | None
    prefix: str

    def covers(self, other: "Wanted") -> bool:
        """Return whether all that the other wants is wanted here."""
        if self.types is not None and (other.types is None or not other.types <= self.types):
            return False
        return other.prefix.startswith(self.prefix)

    def __str__(self) -> str:
        """Say what is wanted, in some words if it is much."""
        types = "all types" if self.types is None else f"types {', '.join(sorted(self.types))}"
        text = f"{types} in streams {self.prefix}*" if self.prefix else types
        return text if len(text) <= WANTED_CHARACTERS_MAX else text[: WANTED_CHARACTERS_MAX - 1] + "…"


R = TypeVar("R", Attempt, Park, Delay, Backlog, ParkedRow, GroupRow, MemberRow)
_KINDS: dict[type[Any], tuple[type, ...]] = {
    Attempt: (int, int, bool),
    Park: (int, int, str),
    Delay: (int, int),
    Backlog: (str, int, int, int, bool),
    ParkedRow: (int, int, str, bool),
    GroupRow: (str, bytes, int, int, int, int, int, int, int),
    MemberRow: (bytes, str, list, list, str),
}


def unpack_wanted(fields: Sequence[Any] | None) -> Wanted | None:
    """Return what an `AttendGroup` wants, None where it does not say; else raise an error that tells what is wrong."""
    if fields is None:
        return None
    takes_all = fields[:1] == [None]
    types, prefix = check_shape("what a member wants", fields, type(None) if takes_all else list, str)[:2]
    if not takes_all and len(types) > TYPES_MAX:
        raise TooLargeError(f"a filter of {len(types)} types is over the limit of {TYPES_MAX}")
    return Wanted(
        None if takes_all else frozenset(map(check_type_name, types)), check_stream_name(prefix) if prefix else ""
    )


def unpack_waits(fields: Sequence[Any]) -> Waits:
    """Return the waits of a settlement, or raise `ProtocolError`."""
    unchanged = fields[3:4] == [None]
    kinds = (int, int, list, type(None) if unchanged else list)
    sequence, blocked_below, delays, rows = check_shape("what waits", fields, *kinds)[: len(kinds)]
    backlogs = None if unchanged else unpack_rows_of(Backlog, rows)
    if min(sequence, blocked_below) < 0:
        raise ProtocolError("what waits holds a number below 0")
    if not all(each.position > 0 and 0 < each.version <= each.last_version for each in backlogs or ()):
        raise ProtocolError("a backlog is empty, or begins at 0")
    return Waits(sequence, blocked_below, unpack_rows_of(Delay, delays), backlogs)


def backlog_bytes(streams: Iterable[str]) -> int:
    """Return how much the backlogs of these streams count against `BACKLOGS_BYTES_MAX`."""
    return sum(BACKLOG_BYTES + len(stream.encode()) for stream in streams)


def check_group_name(name: object) -> str:
    """Return `name` if it may name a group, else raise `InvalidArgumentError`."""
    return check_identifier("group name", name)


def unpack_rows_of(kind: type[R], rows: Sequence[Any]) -> list[R]:
    """Return what a message's list holds as rows of this kind, or raise `ProtocolError`. Numbers are unsigned.

    A row may lack, at its end, what has a default.
    """
    made: list[R] = []
    for row in rows:
        kinds = _KINDS[kind]
        if type(row) is list and len(kinds) - len(kind._field_defaults) <= len(row) < len(kinds):
            kinds = kinds[: len(row)]
        fields = check_shape(f"a row of {kind.__name__}", row, *kinds)[: len(kinds)]
        if any(type(field) is int and not 0 <= field <= UINT_MAX for field in fields):
            raise ProtocolError(f"a row of {kind.__name__} holds a number below 0")
        made.append(kind(*fields))
    return made


def unpack_ranges(pairs: Sequence[Any]) -> list[tuple[int, int]]:
    """Return `[[first, last], …]` as pairs; they must ascend and not overlap, else `ProtocolError`."""
    ranges: list[tuple[int, int]] = []
    before = 0
    for pair in pairs:
        first, last = check_shape("a range of positions", pair, int, int)[:2]
        if not before < first <= last <= UINT_MAX:
            raise ProtocolError(f"positions {first} to {last} do not ascend from {before}")
        ranges.append((first, last))
        before = last
    return ranges


def unpack_numbers(numbers: Sequence[Any]) -> list[int]:
    """Return a list of numbers, none below 0 and none twice, ascending; else raise `ProtocolError`."""
    if not all(type(number) is int and 0 <= number <= UINT_MAX for number in numbers):
        raise ProtocolError("a list of numbers holds something else")
    if any(before >= after for before, after in pairwise(numbers)):
        raise ProtocolError("a list of numbers does not ascend")
    return list(numbers)
