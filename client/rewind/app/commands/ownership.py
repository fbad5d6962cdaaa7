"""Ownership: the persons whom an event names, for one call of `forget`.

An event names a person in an owner's attribute, or in that key of its JSON, which its class may no longer have. An
owner that is not stored names nobody, whatever default it is read with.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from itertools import filterfalse
from operator import attrgetter
from typing import Any, NamedTuple
from uuid import UUID

from rewind.app.base.interrupts import ignoring_errors, succeeds
from rewind.app.codec import Codec, Erased, UndecodableEvent
from rewind.app.codec.fields import field_names, is_model
from rewind.app.codec.id_types import is_id_type, parse_id
from rewind.app.codec.layouts import layout_of
from rewind.app.codec.probing import parse
from rewind.app.codec.remains import defaults_of, is_default, is_stored
from rewind.errors import InvalidArgument
from rewind.events import Event
from rewind_cluster.names import CONTROL_CHARACTER, shown

UNKNOWN = ""  # stands for the tag of somebody who cannot be told
UNREAD = object()
_ABSENT = object()
_PLAIN = frozenset({int, str, UUID})
_DATA, _METADATA = attrgetter("data"), attrgetter("packed_metadata")

Named = dict[str, list[str]]  # the tags of each owner


class Owners(NamedTuple):
    """The persons whom an event has `named`, and those that are its `own`: the others are only in its JSON.

    Its other fields belong to whom the stream names. `doubts` has, by owner, who else that may be.
    """

    named: Named
    own: Named
    doubts: dict[str, set[str]]


class Ownership:
    """The owners in a codec's events. `owners` has those of each type's personal fields. `types` may name a person."""

    def __init__(self, codec: Codec[Any], persons: set[str]) -> None:
        self._codec = codec
        self._persons = persons
        self._personal = personal = codec._personal  # noqa: SLF001 - of this package
        self._tagger = codec._tagger  # noqa: SLF001
        self._keys = {owner: sorted({owner} | personal.paths_of(owner)) for owner in personal.labels}
        self.owners: dict[str, list[str]] = {}
        for name in codec.types:
            attributes = (personal.attributes_of(name, cls) for cls in personal.classes_of(name))
            if own := {owner for each in (personal.owners.get(name, {}), *attributes) for owner in each.values()}:
                self.owners[name] = sorted(own)
        self._by_repair: Named = {}  # the owners that a type has only as the result of its repair
        for name in codec.types:
            fields = {field for cls in personal.classes_of(name) for field in field_names(cls) or ()}
            if added := fields.intersection(personal.labels).difference(personal.naming.get(name, ())):
                self._by_repair[name] = sorted(added)
        self.types = {*personal.naming, *self.owners, *self._by_repair}
        self._ids: dict[str, dict[str, set[object]]] = {}
        # An escape may spell anything.
        self._key_texts = [b"\\u", *(f'"{key}"'.encode() for own in self._keys.values() for key in own)]
        ids = [each.removeprefix(f"{label}:") for each in persons for label in personal.labels.values()]
        self._has_id = _search_for([*ids, "\\"])
        self._has_tag = _search_for(persons)

    def check_spelling(self, person: str) -> None:
        """Refuse a tag that no owner of the declared types has, because the result would be that of a forgotten one."""
        spellings: set[str] = set()
        is_any_text_possible = self._personal.has_undeclared_ids
        for owner, label in self._personal.labels.items():
            if person.startswith(f"{label}:"):
                text = CONTROL_CHARACTER.sub("", person.removeprefix(f"{label}:"))
                for cls, declared in self._personal.types_of(owner):
                    if succeeds(parse_id, declared, text):
                        spellings.update(self._tagger.tags_for(label, parse_id(declared, text), cls))
                    is_any_text_possible |= is_model(cls) and is_id_type(declared)
        # Beside the right spelling, another one may find the JSON of a foreign writer.
        if self._persons.isdisjoint(spellings) and (spellings or not is_any_text_possible):
            advice = f"give {min(spellings)!r}" if spellings else "give an ID of the type that the owner's field has"
            raise InvalidArgument(f"the codec writes no tag {shown(person)}, so nobody would be found: {advice}")

    def candidates_in(self, name: str, events: list[Event]) -> Iterator[Event]:
        """Yield those events of one type that may name a person. It sees all of history, so built-ins do the work."""
        if name not in self._ids:
            self._ids[name] = {owner: self._ids_of(name, owner) for owner in self._personal.naming.get(name, ())}
        if self._ids[name]:
            yield from self._with_ids(name, events)
        if name in self._by_repair:
            yield from filterfalse(self._codec._fits, events)  # noqa: SLF001
        if self._ids[name].keys() < {*self._ids[name], *self.owners.get(name, ())}:  # Its class lacks an owner.
            has_key, has_tag = self._has_key, self._has_tag
            if has_key(b"".join(map(_DATA, events))):
                yield from (event for event in events if has_key(event.data) and self._has_id(event.data))
            if has_tag(b"".join(filter(None, map(_METADATA, events)))):
                yield from (event for event in events if has_tag(event.packed_metadata or b""))

    def _has_key(self, data: bytes) -> bool:
        return any(text in data for text in self._key_texts)

    def _ids_of(self, name: str, owner: str) -> set[object]:
        """Return the plain values of an owner that call for a closer look: the persons' IDs, and its defaults."""
        prefix = f"{self._personal.labels[owner]}:"
        texts = [person.removeprefix(prefix) for person in self._persons if person.startswith(prefix)]
        numbers = [int(text) for text in texts if re.fullmatch(r"-?[0-9]{1,4000}", text)]
        uuids = [UUID(text) for text in texts if re.fullmatch(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", text)]
        defaults = [defaults_of(cls).get(owner) for cls in self._personal.classes_of(name)]
        return {*texts, *numbers, *uuids, *(each for each in defaults if type(each) in _PLAIN)}

    def _with_ids(self, name: str, events: list[Event]) -> list[Event]:
        found = [event for event in events if not event.data]
        whole = [event for event in events if event.data] if found else events
        with ignoring_errors():  # `names_person` reports them, without quoting the data.
            values = list(map(self._codec._decoders[name].decode_unchecked, map(_DATA, whole)))  # noqa: SLF001
            for owner, ids in self._ids[name].items():
                pairs = zip(whole, map(attrgetter(owner), values), strict=True)
                found += [event for event, person in pairs if type(person) not in _PLAIN or person in ids]
            return found
        return events

    def read(self, event: Event) -> object:
        """Return an event's object if that may name a person, or else `UNREAD`."""
        if event.type in self._personal.naming:
            return self._codec.decode(event)
        if event.type in self._by_repair and event.data and not self._codec._fits(event):  # noqa: SLF001
            with suppress(UndecodableEvent):
                return UNREAD if (value := self._codec.decode(event)) is None else value
        return UNREAD

    def names_person(self, event: Event) -> bool:
        """Return whether an event names one of the persons: in its object, or else in its JSON or its tags."""
        value = self.read(event)
        named, persons = self._in_object(event, value), self._persons
        if any(not persons.isdisjoint(tags) for tags in named.values()):
            return True
        for owner in self.owners.get(event.type, ()):
            if not named.get(owner) or is_default(type(value), owner, getattr(value, owner, None)):
                if self._has_tag(event.packed_metadata or b"") and not persons.isdisjoint(event.tags):
                    return True
                in_json = self._in_json(event).get(owner, ()) if self._has_id(event.data) else ()
                if not persons.isdisjoint(in_json) and not self._is_other_field(event, owner):
                    return True
        return False

    def _is_other_field(self, event: Event, owner: str) -> bool:
        """Return whether an event has only aliases of an owner, such as `id`, that its class gives to other fields."""
        slots = [slot for cls in self._personal.classes_of(event.type) for slot in layout_of(cls).slots]
        own = {owner, *(key for slot in slots if slot.name == owner for key in slot.keys)}
        taken = {key for slot in slots for key in slot.keys} - own
        return taken.issuperset(parse(event.data).keys() & self._keys[owner])

    def owners_in(self, event: Event, value: object) -> Owners:
        """Return what an event says about its owners. `value` is the result of `read`."""
        if event.type.startswith("$"):
            return Owners({}, {}, {})
        in_json, own, doubts = self._in_json(event), self._in_object(event, value), {}
        for owner in [each for each, tags in own.items() if in_json.get(each) != tags]:
            if value is not None and type(value) is not Erased and self._is_missing(event, value, owner):
                doubts[owner] = {*own.pop(owner), UNKNOWN}  # The event is older than that field, or nobody's.
        named = in_json | own
        for owner in self.owners.get(event.type, ()):
            if owner not in named and event.packed_metadata:
                doubts.setdefault(owner, set()).update(self._unexplained_tags(event, owner, named))
        return Owners(named, own, doubts)

    def _is_missing(self, event: Event, value: Any, owner: str) -> bool:
        """Return whether an owner whose value is not under its key has it from no other key either."""
        person = getattr(value, owner)
        tags = self._tagger.tags_for(self._personal.labels[owner], person, type(value))
        if not tags or is_default(type(value), owner, person):
            return True
        is_passed_over = owner in self.owners.get(event.type, ()) and self._persons.isdisjoint(tags)
        return is_passed_over and not is_stored(self._codec._reader_like(event), event.data, owner)  # noqa: SLF001

    def _unexplained_tags(self, event: Event, owner: str, named: Named) -> set[str]:
        """Return the stored tags with an owner's label that come from none of the event's fields."""
        prefix = f"{self._personal.labels[owner]}:"
        if tags := {tag for tag in event.tags if tag.startswith(prefix)}.difference(*named.values()):
            value = self._codec.decode(event)
            if name := self._codec._names.get(type(value)):  # noqa: SLF001
                tags.difference_update(self._tagger.tags_of(name, value))
        return tags

    def _in_object(self, event: Event, value: object) -> Named:
        owners, labels = self._personal.naming.get(event.type, ()), self._personal.labels
        if type(value) is Erased or (value is None and event.erased):
            return {owner: [UNKNOWN] for owner in owners}
        if value is None:
            return self._in_json(event, event.tags)
        return {
            owner: self._tagger.tags_for(labels[owner], person, type(value))
            for owner in (*owners, *self._by_repair.get(event.type, ()))
            if (person := getattr(value, owner, _ABSENT)) is not _ABSENT
        }

    def _in_json(self, event: Event, tags: Collection[str] = ()) -> Named:
        """Do the same without a class: by the event's JSON, or else, if it has personal fields, by `tags`."""
        data, named = parse(event.data), {}
        for owner, label in self._personal.labels.items():
            keys = [key for key in self._keys[owner] if isinstance(data, dict) and key in data]
            stored = [tag for tag in tags if tag.startswith(f"{label}:")]
            if keys:
                try:
                    named[owner] = [tag for key in keys for tag in self._tagger.tags_for(label, data[key])]
                except InvalidArgument:  # The value can be no tag.
                    named[owner] = stored or [UNKNOWN]
            elif stored and owner in self.owners.get(event.type, ()):
                named[owner] = stored
        return named


def _search_for(texts: Iterable[str]) -> Callable[[bytes], object]:
    return re.compile(b"|".join(re.escape(each.encode(errors="replace")) for each in texts)).search
