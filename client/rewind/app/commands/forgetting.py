"""Forgetting persons: find the streams that name them, erase their fields, and repeat that until nothing is found.

Each round checks all those streams before it writes. The last one writes nothing: it proves the erasure, and that no
command has made a copy meanwhile. The call keeps no state in the store, so after a crash it is simply repeated.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import Any

from rewind.app.base.runtimes import Runtime, resolve
from rewind.app.codec import Codec, Erased, UndecodableEvent
from rewind.arguments import bounded, check_flag, check_stream
from rewind.calls.erasing_fields import try_removal
from rewind.errors import InvalidArgument, Unavailable
from rewind.events import ErasedFields, Event
from rewind_cluster.deletion.fields import ID_FIELD, METADATA_PREFIX
from rewind_cluster.deletion.requests import ERASED_VERSIONS_MAX
from rewind_cluster.names import TYPES_MAX

ROUNDS_MAX = 20  # Copies end after two or three rounds. New data may not end at all.
UNKNOWN = ""  # stands for the tag of whomever an erased event has named
_ABSENT = object()
_PLAIN = (int, str)

Plan = dict[tuple[str, ...], list[int]]  # the fields to erase in one stream, with the versions that have just those


class Forgetting:
    """One call of `forget`."""

    def __init__(
        self, runtime: Runtime, codec: Codec[Any], persons: Collection[Any], prefix: str, skip: object
    ) -> None:
        self._runtime = runtime
        self._codec = codec
        self._personal, self._tags_for = codec._personal, codec._tagger.tags_for  # noqa: SLF001 - of this package
        labels = tuple(sorted({f"{label}:" for label in self._personal.labels.values()}))
        if not labels:
            raise InvalidArgument("the codec has no personal fields: give Codec(…, personal=…)")
        if not persons or not all(isinstance(person, str) and person.startswith(labels) for person in persons):
            raise InvalidArgument(f"give each person as an argument: a tag that begins with {' or '.join(labels)}")
        if not isinstance(skip, Iterable) or isinstance(skip, str):
            raise InvalidArgument('skip must list streams, such as ["order-1"]')
        self._persons = set(persons)
        self._prefix = prefix
        self._skipped = set(map(check_stream, bounded("skip", skip)))
        self._owner_keys = {owner: sorted({owner} | self._personal.paths_of(owner)) for owner in self._personal.labels}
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
        naming, persons, skipped = self._personal.naming, self._persons, self._skipped
        labels, decoders = self._personal.labels, self._codec._decoders  # noqa: SLF001

        def take(event: Event) -> None:
            # Nearly all events name somebody else by a plain ID. This finds that out in half the time.
            try:
                value = decoders[event.type].decode(event.data)
                for owner in naming[event.type]:
                    if type(person := getattr(value, owner)) not in _PLAIN or f"{labels[owner]}:{person}" in persons:
                        break
                else:
                    return
            except Exception:  # noqa: BLE001, S110 - The general way reports it, without quoting the data.
                pass
            if event.stream not in skipped and event.type in naming:
                for tags in self._named_in(event).values():
                    if not persons.isdisjoint(tags):
                        self._streams.add(event.stream)

        types = list(naming) if len(naming) <= TYPES_MAX else None
        reader = self._runtime.store.read_all(
            after=self._checkpoint, types=types, prefix=self._prefix, skip_expired=True
        )
        await self._runtime.consume(reader, take)
        self._checkpoint = reader.checkpoint
        return sorted(self._streams)

    def _named_in(self, event: Event) -> dict[str, list[str]]:
        """Return the tags of each owner that an event has."""
        value, owners, labels = self._codec.decode(event), self._personal.naming[event.type], self._personal.labels
        if type(value) is Erased or (value is None and event.erased):
            return {owner: [UNKNOWN] for owner in owners}
        if value is None:
            return self._named_in_json(event, event.tags)
        named = {}
        for owner in owners:
            if (person := getattr(value, owner, _ABSENT)) is not _ABSENT:
                named[owner] = self._tags_for(labels[owner], person)
        return named

    def _named_in_json(self, event: Event, tags: Collection[str] = ()) -> dict[str, list[str]]:
        """Do the same without a class: by the event's JSON, or else, if it has personal fields, by `tags`."""
        try:
            data = json.loads(event.data)
        except (ValueError, RecursionError):
            data = None
        named = {}
        for owner, label in self._personal.labels.items():
            keys = [key for key in self._owner_keys[owner] if isinstance(data, dict) and key in data]
            stored = [tag for tag in tags if tag.startswith(f"{label}:")]
            if keys:
                try:
                    named[owner] = [tag for key in keys for tag in self._tags_for(label, data[key])]
                except InvalidArgument:  # The value can be no tag.
                    named[owner] = stored or [UNKNOWN]
            elif stored and owner in self._personal.owners.get(event.type, {}).values():
                named[owner] = stored
        return named

    async def _plan(self, stream: str) -> Plan:
        """Read a stream, and read it again if it names a new person after an event that has inherited its owner."""
        in_stream: defaultdict[str, set[str]] = defaultdict(set)
        inherited: dict[str, int] = {}  # the number of persons that were known when an owner was first inherited
        plan: Plan = {}

        def take(event: Event) -> None:
            named = self._named_in(event) if event.type in self._personal.naming else {}
            in_json = {} if event.type.startswith("$") else self._named_in_json(event)  # Its class may omit an owner.
            for owner, tags in (in_json | named).items():
                in_stream[owner].update(tags)
            candidates: dict[str, Collection[str]] = {}
            for field, owner in self._personal.owners.get(event.type, {}).items():
                if owner in named and (named[owner] or owner in in_json):
                    candidates[field] = named[owner]
                else:  # If its class has the owner, the event may be older than that field, or belong to nobody.
                    candidates[field] = in_stream[owner] | {UNKNOWN} if owner in named else in_stream[owner]
                    inherited.setdefault(owner, len(in_stream[owner]))
            if fields := self._to_erase(event, candidates):
                plan.setdefault(fields, []).append(event.version)

        for _ in range(ROUNDS_MAX):
            await self._runtime.consume(self._runtime.store.read(stream, after=None), take)
            if all(count == len(in_stream[owner]) for owner, count in inherited.items()):
                return plan
            inherited.clear()
            plan.clear()
        raise Unavailable(f"stream {stream!r} keeps naming new persons: stop its writers, and try again")

    def _to_erase(self, event: Event, candidates: dict[str, Collection[str]]) -> tuple[str, ...]:
        """Return the persons' fields that an event still has. `candidates` are the possible owners of each field."""
        if not (theirs := [field for field, tags in candidates.items() if not self._persons.isdisjoint(tags)]):
            return ()
        removal, place = try_removal(event, theirs), (event.stream, event.version, event.type)
        if removal.problem:
            raise UndecodableEvent(*place, f"{removal.problem}, so its fields cannot be erased: erase all of it")
        if not (fields := tuple(sorted(removal.matched))):
            return ()
        if unclear := [field for field in fields if not self._persons.issuperset(candidates[field])]:
            raise InvalidArgument(
                f"{', '.join(unclear)} in event {event.version} of stream {event.stream!r} may belong to another "
                "person, because the stream names several, or an event's owner is missing or erased: use "
                f"store.erase_fields for that stream, and repeat this call with skip={[event.stream]!r}"
            )
        try:
            rest = self._codec.decode(event._replace(data=removal.content.data))
        except UndecodableEvent:
            reason = f"could not be read without {', '.join(fields)}, so it keeps them: give those fields a default"
            raise UndecodableEvent(*place, reason) from None
        return () if self._has_written and self._has_only_defaults(event, rest, fields) else fields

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


def _count(plan: Plan) -> dict[str, int]:
    return dict(Counter(field for fields, versions in plan.items() for field in fields for _ in versions))
