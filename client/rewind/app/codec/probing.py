"""Probing: which stored values an object is made from, found by changing them and reading the event again.

Validators and the functions of `old` and `repair` can read any key, and no schema says which. Like a decoder, they must
depend on the data alone, so calling them with other data is harmless.
"""

import json
import string
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any

import msgspec

from rewind.app.base.interrupts import ignoring_errors
from rewind.app.codec.fields import field_names, stored_fields
from rewind.app.codec.id_types import plain_id

Place = tuple[object, ...]  # the attributes, keys and indexes that lead to a part of an object
Parts = dict[Place, str]
Member = tuple[dict[str, Any], str]  # an object of the parsed JSON, and one of its keys

# Only this many items of a list are probed, because each takes a read of the whole event. A list whose items mean
# different things is short.
ITEMS_MAX = 16
REMOVED = object()
_OTHER_TEXT = str.maketrans(
    string.ascii_letters + string.digits, string.ascii_letters[1:] + "a" + string.digits[1:] + "1"
)


def parse(data: bytes) -> Any:
    """Return parsed JSON, or None. The standard library is slower, but also accepts `NaN`, as pydantic does."""
    try:
        return msgspec.json.decode(data)
    except msgspec.DecodeError, ValueError, RecursionError:
        with suppress(ValueError, RecursionError):
            return json.loads(data)
    return None


def parts_of(value: Any, place: Place = ()) -> Iterator[tuple[Place, str]]:
    """Yield each plain value within an object as text, and the class of each object that has parts."""
    value = value.get_secret_value() if hasattr(value, "get_secret_value") else value
    value = value.value if isinstance(value, Enum) else plain_id(value)
    inner: Any
    if names := field_names(type(value)) or [each.name for each in stored_fields(type(value)) or ()]:
        inner = {name: getattr(value, name, None) for name in names} | (getattr(value, "model_extra", None) or {})
    elif isinstance(value, list | tuple | deque | set | frozenset):
        inner = dict(enumerate(sorted(value, key=repr) if isinstance(value, set | frozenset) else value))
    elif isinstance(value, Mapping):
        inner = value
    elif not any("__repr__" in vars(cls) for cls in type(value).__mro__[:-1]):
        # Without a `__repr__` of its own, the object's text would be its memory address.
        inner = getattr(value, "__dict__", {})
    else:
        yield place, str(bytes(value) if isinstance(value, msgspec.Raw) else value)
        return
    yield place, f"<{type(value).__name__}>"
    for key, each in inner.items():
        yield from parts_of(each, (*place, plain_id(key)))


class Probe:
    """Experiments on one event. `observe` reads data, and returns the parts of interest. It may raise anything.

    `parts` has those of the unchanged data, except such as vary by themselves, like a default from `uuid4`.
    """

    def __init__(self, observe: Callable[[bytes], Parts], parsed: Any) -> None:
        self._observe = observe
        self._parsed = parsed
        first, second = self._read() or {}, self._read() or {}
        self.parts = {place: text for place, text in first.items() if second.get(place) == text}
        self._varying = first.keys() - self.parts.keys()

    def changes(self, member: Member, value: object) -> set[Place] | None:
        """Return the parts that change if a member has another value or is `REMOVED`.

        The result is None if the changed data cannot be read.
        """
        holder, key = member
        changed = {name: each for name, each in (holder | {key: value}).items() if each is not REMOVED}
        if (parts := self._read_with(holder, changed)) is None:
            return None
        return {place for place, _ in parts.items() ^ self.parts.items()} - self._varying

    def renamed(self, member: Member, new_key: str) -> Parts:
        """Return the parts if a member has another key. There are none if the data is then unreadable."""
        holder, key = member
        return self._read_with(holder, {new_key if name == key else name: each for name, each in holder.items()}) or {}

    def _read_with(self, holder: dict[str, Any], content: dict[str, Any]) -> Parts | None:
        original = dict(holder)
        holder.clear()
        holder.update(content)
        parts = self._read()
        holder.clear()
        holder.update(original)
        return parts

    def _read(self) -> Parts | None:
        with ignoring_errors():  # Validators may raise anything.
            return self._observe(json.dumps(self._parsed).encode())
        return None


def members_of(parsed: Any) -> Iterator[Member]:
    """Yield the members of all objects in parsed JSON."""
    if isinstance(parsed, list):
        for item in parsed:
            yield from members_of(item)
    elif isinstance(parsed, dict):
        for key, value in list(parsed.items()):
            yield parsed, key
            yield from members_of(value)


def is_plain(member: Member) -> bool:
    """Return whether a member holds more than further objects."""
    value = member[0][member[1]]
    return not all(isinstance(item, dict) for item in (value if isinstance(value, list) else [value]))


def other_value(value: Any) -> Any:
    """Return a value of the same type that differs in every part."""
    match value:
        case bool():
            return not value
        case int() | float():
            return value + 1
        case str():
            other = value.translate(_OTHER_TEXT)
            return other if other != value else f"a{value}a"
        case list():
            return [other_value(item) for item in value]
    return value


def near_values(value: Any) -> list[Any]:
    """Return values that differ a little, for a field that refuses most others, as a date does."""
    if isinstance(value, list):
        return [[*value[:at], other_value(item), *value[at + 1 :]] for at, item in enumerate(value[:ITEMS_MAX])]
    if isinstance(value, str):
        digits = [at for at, character in enumerate(value) if character in string.digits]
        places = {*digits[3:4], *digits[-1:], 0, len(value) - 1} if value else ()  # The fourth digit is a year's last.
        letters = string.ascii_letters + string.digits if len(value) == 1 else ""
        return [*(value[:at] + other_value(value[at]) + value[at + 1 :] for at in places), *letters]
    return [value - 1] if type(value) in (int, float) else []
