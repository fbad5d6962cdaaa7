"""Remains: the attributes to which a reader still gives a stored value after an erasure.

This looks at the decoded object, so it holds however a key reaches its attribute. Nearly always the attribute has its
default. Any other value is either a placeholder, which some code has filled in, or is stored. Probing tells them apart.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from functools import lru_cache
from itertools import islice
from typing import Any

import msgspec

from rewind.app.base.interrupts import ignoring_errors
from rewind.app.codec.converting import part_with
from rewind.app.codec.fields import CLASSES_MAX, stored_fields
from rewind.app.codec.id_types import plain_id
from rewind.app.codec.probing import (
    REMOVED,
    Member,
    Parts,
    Probe,
    is_plain,
    members_of,
    near_values,
    other_value,
    parse,
    parts_of,
)

# Each member of the JSON is probed with a few reads of the whole event. If an event has more members, the value counts
# as stored.
MEMBERS_MAX = 1024
TEXT_MIN = 3  # A shorter text is found within another one by chance.
_NOTHING = (None, msgspec.UNSET)


def values_at(value: Any, path: str) -> Iterator[object]:
    """Yield the values at a path of attributes, except None and defaults. The path enters each item of a list."""
    name, _, rest = path.partition(".")
    if isinstance(value, Mapping):
        found = value.get(name) if name in value else next((value[key] for key in value if _text(key) == name), None)
    elif getattr(value, "__pydantic_root_model__", False):
        yield from values_at(value.root, path.removeprefix("root."))
        return
    elif isinstance(value, list | tuple | deque | set | frozenset) and name not in getattr(value, "_fields", ()):
        for item in value:
            yield from values_at(item, path)
        return
    elif stored_fields(type(value)) is None and not isinstance(value, tuple):
        # Only instance attributes count here, because a method, such as `title` of a text, is not a stored value.
        found = getattr(value, "__dict__", {}).get(name)
    elif (found := getattr(value, name, None)) is None or callable(found) or is_default(type(value), name, found):
        return
    if not any(found is each for each in _NOTHING):
        yield from values_at(found, rest) if rest else [found]


def _text(key: object) -> str:
    return str(getattr(plain_id(key), "value", plain_id(key)))


def is_default(cls: type, name: str, value: object) -> bool:
    """Return whether a value is the constant default of a field."""
    default = defaults_of(cls).get(name, MISSING)
    return type(value) is type(default) and value == default


@lru_cache(CLASSES_MAX)
def defaults_of(cls: Any) -> dict[str, object]:
    """Return the defaults of a record's fields. Those of factories are left out, unless the factory is a class."""
    found: dict[str, object] = {}
    if infos := getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", None):
        found = {name: info.default for name, info in infos.items()}
    elif is_dataclass(cls):
        found = {each.name: each.default for each in fields(cls)}
    elif issubclass(cls, msgspec.Struct):
        found = dict(zip(cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], strict=False))
    for each in stored_fields(cls) or ():
        if isinstance(each.factory, type):
            with ignoring_errors():  # The factory may need the other fields as arguments.
                found[each.name] = each.factory()
    return found


def is_stored(read: Callable[[bytes], Any], data: bytes, path: str, owner: str = "") -> bool:
    """Return whether the values at a path come from an event's data. Those that come from its `owner` do not count."""

    def observe(changed: bytes) -> Parts:
        value = read(changed)
        person = getattr(part_with(value, owner), owner, None)
        return dict(parts_of({"values": list(values_at(value, path)), "owner": person}))

    parsed = parse(data)
    probe, members = Probe(observe, parsed), list(islice(filter(is_plain, members_of(parsed)), MEMBERS_MAX + 1))
    if not isinstance(parsed, dict) or not probe.parts or len(members) > MEMBERS_MAX:
        return True
    return any(_is_source(probe, member) for member in members) or any(
        _is_key_source(probe, member) for member in members_of(parsed)
    )


def _is_source(probe: Probe, member: Member) -> bool:
    stored = member[0][member[1]]

    def effects(values: Iterable[object]) -> list[set[object]]:
        changes = (probe.changes(member, each) for each in values)
        return [{place[0] for place in each if place} for each in changes if each is not None]

    found = effects([REMOVED, other_value(stored)])
    if found and not any("owner" in each for each in found):
        return {"values"} in found
    if {"values"} in found + effects(near_values(stored)):
        return True
    # Probing has not decided: the class accepts no other value for this member, as with an enum, or the member also
    # holds the owner. All that is left is to look for the member's text in the values.
    texts = _texts(probe.parts, "values") - _texts(probe.parts, "owner")
    own = [text.casefold() for _, text in parts_of(stored) if not text.startswith("<")]
    return any(text == each or (len(text) >= TEXT_MIN and text in each) for text in texts for each in own)


def _is_key_source(probe: Probe, member: Member) -> bool:
    """Return whether the values repeat a member's key, as when an address is the key of a dictionary."""

    def shows(parts: Parts, key: str) -> bool:
        return any(key.casefold() in text for text in _texts(parts, "values"))

    key = member[1]
    if len(key) < TEXT_MIN or not shows(probe.parts, key):
        return False
    others = [each for each in (other_value(key), *near_values(key)) if not shows(probe.parts, each)]
    return any(shows(probe.renamed(member, each), each) for each in others)


def _texts(parts: Parts, name: str) -> set[str]:
    return {text.casefold() for place, text in parts.items() if place[:1] == (name,)}
