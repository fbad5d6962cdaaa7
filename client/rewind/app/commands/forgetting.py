"""Forgetting persons: find the streams that name them, erase their fields, and repeat that until nothing is found.

Each round checks all those streams before it writes. The last one writes nothing: it proves the erasure, and that no
command has made a copy meanwhile. The call keeps no state in the store, so after a crash it is simply repeated.

The proof is the decoded event: when the call returns, no reader of the codec gets a declared field of the persons.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import count
from operator import attrgetter
from typing import Any

from rewind.app.base.runtimes import Runtime, resolve
from rewind.app.codec import Codec, UndecodableEvent
from rewind.app.codec.id_types import plain_id
from rewind.app.codec.personal import overlap
from rewind.app.codec.probing import parts_of
from rewind.app.codec.remains import is_stored, values_at
from rewind.app.commands.ownership import UNKNOWN, UNREAD, Ownership
from rewind.arguments import bounded, check_flag, check_prefix, check_stream
from rewind.calls.erasing_fields import try_removal
from rewind.errors import InvalidArgument, Unavailable
from rewind.events import ErasedFields, Event
from rewind_cluster.deletion.fields import FIELDS_MAX, ID_FIELD, METADATA_PREFIX, is_in_data
from rewind_cluster.deletion.requests import ERASED_VERSIONS_MAX
from rewind_cluster.names import TYPES_MAX

ROUNDS_MAX = 20  # Copies end after two or three rounds. New data may not end at all.
SEARCH_EVENTS = 256  # They are looked at together, while they are still in the processor's cache.
UNFILTERED_SHARE_MIN = 0.25  # Below it, a filter on the nodes is faster than receiving all events.
WEIGHED_BATCH = 16  # One batch in so many is weighed, because that takes a tenth of its time.
EVENT_BYTES = 1024  # Receiving an event costs about as much as receiving so many bytes of its data.
PLACEHOLDERS_MAX = 1024  # Code fills in a few constants, unless it draws a new value for each event.

Plan = dict[tuple[str, ...], list[int]]  # the fields to erase in one stream, with the versions that have just those


class Forgetting:
    """One call of `forget`."""

    def __init__(
        self, runtime: Runtime, codec: Codec[Any], persons: Collection[Any], prefix: str, skip: object
    ) -> None:
        self._runtime = runtime
        self._codec = codec
        self._personal = codec._personal  # noqa: SLF001 - of this package
        labels = tuple(sorted({f"{label}:" for label in self._personal.labels.values()}))
        if not labels:
            raise InvalidArgument("the codec has no personal fields: give Codec(…, personal=…)")
        if not persons or not all(isinstance(person, str) and person.startswith(labels) for person in persons):
            raise InvalidArgument(f"give each person as an argument: a tag that begins with {' or '.join(labels)}")
        if not isinstance(skip, Iterable) or isinstance(skip, str):
            raise InvalidArgument('skip must list streams, such as ["order-1"]')
        self._persons = set(map(plain_id, persons))
        self._prefix = check_prefix(prefix)
        self._skipped = set(map(check_stream, bounded("skip", skip)))
        self._ownership = Ownership(codec, self._persons)
        for person in sorted(self._persons):
            self._ownership.check_spelling(person)
        self._checks: dict[tuple[str, type], tuple[dict[str, str], dict[str, str]]] = {}
        self._placeholders: set[tuple[object, ...]] = set()  # values that were found not to be stored
        self._checkpoint: str | None = None
        self._streams: set[str] = set()  # These name one of the persons.
        self._results: dict[str, ErasedFields] = {}
        self._has_written = False

    async def run(self, *, dry_run: bool) -> dict[str, ErasedFields]:
        """Return what was erased in each stream, or would be."""
        check_flag("dry_run", dry_run)
        for _ in range(ROUNDS_MAX):
            streams = await self._find_streams()
            found = zip(streams, await self._runtime.map(self._plan, streams), strict=True)
            plans = {stream: plan for stream, plan in found if plan}
            if dry_run:
                return {stream: ErasedFields(_count(plan), None) for stream, plan in plans.items()}
            if not plans:
                return dict(sorted(self._results.items()))
            await self._runtime.map(self._erase, list(plans))
            self._has_written = True
        raise Unavailable(f"stream {min(plans)!r} keeps getting personal data: stop its writers, and try again")

    async def _find_streams(self) -> list[str]:
        """Read on through the events that may name a person. Stored tags would miss those that were imported."""
        types = self._ownership.types
        is_over = False
        # A node takes longer to pick an event than to send several unfiltered. A key confines a read to one partition.
        if len(types) > len(self._personal.naming) and "{" not in self._prefix:
            is_over = await self._search(None, "", UNFILTERED_SHARE_MIN)
        if not is_over:
            await self._search(sorted(types) if len(types) <= TYPES_MAX else None, self._prefix, 0)
        return sorted(self._streams)

    async def _search(self, types: list[str] | None, prefix: str, share_min: float) -> bool:
        """Read while the events of interest have at least a share of the weight, and return whether that was all."""
        ownership, skipped, streams = self._ownership, self._skipped, self._streams
        reader = self._runtime.store.read_all(after=self._checkpoint, types=types, prefix=prefix, skip_expired=True)
        for number in count():
            events = await self._runtime.take(reader, SEARCH_EVENTS)
            by_type = defaultdict[str, list[Event]](list)
            for event in events if prefix == self._prefix else filter(self._has_prefix, events):
                by_type[event.type].append(event)
            wanted = {name: own for name, own in by_type.items() if name in ownership.types}
            for name, own in wanted.items():
                for event in ownership.candidates_in(name, own):
                    if event.stream not in streams and event.stream not in skipped and ownership.names_person(event):
                        streams.add(event.stream)
            if len(events) < SEARCH_EVENTS:
                break
            if (
                share_min
                and not number % WEIGHED_BATCH
                and sum(map(_weight, wanted.values())) < share_min * _weight(events)
            ):
                self._checkpoint = reader.checkpoint
                return False
        self._checkpoint = reader.checkpoint
        return True

    def _has_prefix(self, event: Event) -> bool:
        return event.stream.startswith(self._prefix)

    async def _plan(self, stream: str) -> Plan:
        """Read a stream, and read it again if it names a new person after an event that has inherited its owner."""
        in_stream: defaultdict[str, set[str]] = defaultdict(set)
        inherited: dict[str, int] = {}  # the number of persons that were known when an owner was first inherited
        plan: Plan = {}
        ownership = self._ownership

        def take(event: Event) -> None:
            value = ownership.read(event)
            named, own, doubts = ownership.owners_in(event, value)
            for owner, tags in named.items():
                in_stream[owner].update(tags)
            candidates: dict[str, Collection[str]] = {}
            for owner in ownership.owners.get(event.type, ()):
                if owner in own:
                    candidates[owner] = own[owner]
                    continue
                candidates[owner] = in_stream[owner]
                if owner in doubts and not doubts[owner] <= in_stream[owner] - {UNKNOWN}:
                    candidates[owner] = {*in_stream[owner], *doubts[owner], UNKNOWN}
                inherited.setdefault(owner, len(in_stream[owner]))
            if candidates and (fields := self._to_erase(event, value, candidates)):
                plan.setdefault(fields, []).append(event.version)

        for _ in range(ROUNDS_MAX):
            await self._runtime.consume(self._runtime.store.read(stream, after=None), take)
            if all(known == len(in_stream[owner]) for owner, known in inherited.items()):
                return plan
            inherited.clear()
            plan.clear()
        raise Unavailable(f"stream {stream!r} keeps naming new persons: stop its writers, and try again")

    def _to_erase(self, event: Event, value: object, candidates: dict[str, Collection[str]]) -> tuple[str, ...]:
        """Return the persons' fields that an event still has. `candidates` has the possible tags of each owner."""
        theirs = [owner for owner, tags in candidates.items() if not self._persons.isdisjoint(tags)]
        if not theirs:
            return ()
        owners = self._personal.owners.get(event.type, {})
        wanted = [field for field, owner in owners.items() if owner in theirs and _may_have(event.data, field)]
        removal = try_removal(event, wanted)
        if removal.problem:
            raise _refusal(event, f"{removal.problem}, so its fields cannot be erased: erase all of it")
        fields = tuple(sorted(removal.matched))
        if unclear := [field for field in fields if not self._persons.issuperset(candidates[owners[field]])]:
            raise InvalidArgument(
                f"{', '.join(unclear)} in event {event.version} of stream {event.stream!r} may belong to another "
                "person, because the stream names several, or an event's owner is missing or erased: use "
                f"store.erase_fields for that stream, and repeat this call with skip={[event.stream]!r}"
            )
        if len(fields) > FIELDS_MAX:
            raise _refusal(event, f"has over {FIELDS_MAX} personal keys and tags: declare the fields that contain them")
        rest = event._replace(data=removal.content.data) if fields else event
        if fields or value is UNREAD:
            whole, value = value, self._read_rest(event, rest, fields)
            if fields and len(theirs) < len(candidates):
                others = [owner for owner, tags in candidates.items() if tags and owner not in theirs]
                self._check_others_stay(event, whole, value, others)
        if event.data:
            self._check_nothing_is_left(rest, value, theirs)
        return () if fields and self._has_written and self._has_only_defaults(event, value, fields) else fields

    def _read_rest(self, event: Event, rest: Event, fields: Collection[str]) -> object:
        """Return what readers will get. A repair must not hide that the erasure has made an event unreadable."""
        decode, fits = self._codec.decode, self._codec._fits  # noqa: SLF001
        with suppress(UndecodableEvent):
            value = decode(rest)
            if not fields or fits(rest) or (not fits(event) and (value is not None or decode(event) is None)):
                return value
        decode(event)  # If it is unreadable anyway, that is the error.
        reason = f"could not be read without {', '.join(fields)}, so it keeps them"
        raise _refusal(event, f"{reason}: give those fields a default, and let validators accept it")

    def _check_others_stay(self, event: Event, whole: object, rest: object, others: Collection[str]) -> None:
        """Refuse an erasure that would also take a stored field of these other owners."""
        whole = self._codec.decode(event) if whole is UNREAD else whole
        attributes = self._personal.attributes_of(event.type, type(whole))
        erased = [path for path, owner in attributes.items() if owner not in others]
        for path in attributes:
            if overlap(erased, path) or not (before := [*values_at(whole, path)]) or before == [*values_at(rest, path)]:
                continue
            if is_stored(self._codec._reader_like(event), event.data, path, attributes[path]):  # noqa: SLF001
                reason = (
                    f"would also lose {path}, which is another person's and is stored under the same key: list a key "
                    "for each owner in `personal`, or use store.erase_fields and `skip`"
                )
                raise _refusal(event, reason)

    def _check_nothing_is_left(self, rest: Event, value: object, theirs: Collection[str]) -> None:
        """Refuse an event from whose remaining data a reader would still get a personal field of these owners."""
        if (kind := (rest.type, type(value))) not in self._checks:
            attributes = {} if value is None else self._personal.attributes_of(*kind)
            self._checks[kind] = attributes, self._personal.mistakes_in(rest.type)
        attributes, mistakes = self._checks[kind]
        for owner in theirs:
            if owner in mistakes:
                raise InvalidArgument(f"event {rest.version} of stream {rest.stream!r} is theirs: {mistakes[owner]}")
        for path, owner in attributes.items():
            if getattr(value, path, ...) is None or owner not in theirs or not (values := [*values_at(value, path)]):
                continue
            if (placeholder := (rest.type, path, *parts_of(values))) in self._placeholders:
                continue
            if is_stored(self._codec._reader_like(rest), rest.data, path, owner):  # noqa: SLF001
                reason = (
                    f"would still be read with a stored value in {path}: list the keys of the JSON from which that is "
                    f"made under {rest.type!r} in `personal`, or erase the event"
                )
                raise _refusal(rest, reason)
            if len(self._placeholders) < PLACEHOLDERS_MAX:
                self._placeholders.add(placeholder)

    def _has_only_defaults(self, event: Event, rest: object, fields: Collection[str]) -> bool:
        """Return whether a command has copied forgotten fields. Erasing their defaults again would never end."""
        if rest is None or any(field == ID_FIELD or field.startswith(METADATA_PREFIX) for field in fields):
            return False
        try:
            again = self._codec.encode(value := self._codec.decode(event))
        except InvalidArgument:
            return False
        tags = {tag for tag in event.tags if not tag.startswith("$")}
        return value == rest and again.data == event.data and tags.issubset(again.tags)

    async def _erase(self, stream: str) -> None:
        """Erase a stream's fields. It is read again first, so that commands have little time for another copy."""
        for fields, versions in (await self._plan(stream)).items():
            for start in range(0, len(versions), ERASED_VERSIONS_MAX):
                some = versions[start : start + ERASED_VERSIONS_MAX]
                result: ErasedFields = await resolve(self._runtime.store.erase_fields(stream, some, fields))
                if result.tombstone:
                    earlier = Counter(self._results[stream].matched if stream in self._results else ())
                    self._results[stream] = ErasedFields(dict(earlier + Counter(result.matched)), result.tombstone)


def _may_have(data: bytes, field: str) -> bool:
    """Return False if plain JSON lacks a field's last key. That spares the last round the slow parser of erasures."""
    key = field.rpartition(".")[2].encode()
    return key in data or b"\\" in data or not data.startswith(b'{"') or not is_in_data(field)


def _weight(events: list[Event]) -> int:
    return EVENT_BYTES * len(events) + sum(map(len, map(attrgetter("data"), events)))


def _refusal(event: Event, reason: str) -> UndecodableEvent:
    return UndecodableEvent(event.stream, event.version, event.type, reason)


def _count(plan: Plan) -> dict[str, int]:
    return dict(Counter(field for fields, versions in plan.items() for field in fields for _ in versions))
