"""ID types: an application's subclasses of `str`, `int` and `UUID`. They are stored as their plain values."""

from contextlib import suppress
from enum import Enum
from typing import Any, get_origin
from uuid import UUID

_BASES = str, int, UUID, bool


def is_id_type(cls: object) -> bool:
    """Return whether a class is an ID type."""
    return isinstance(cls, type) and issubclass(cls, _BASES) and cls not in _BASES and not issubclass(cls, Enum)


def ids_in(value: Any) -> list[Any]:
    """Return the values of ID types in a field, which holds one value or a collection."""
    items = value if isinstance(value, list | tuple | set | frozenset) else [value]
    return [each for each in items if is_id_type(type(each))]


def plain_id(value: Any) -> Any:
    """Return an ID as its base class, whatever methods it overrides, and any other value as it is."""
    if not is_id_type(type(value)):
        return value
    if isinstance(value, UUID):
        return UUID(int=value.int)
    return str.__str__(value) if isinstance(value, str) else int.__int__(value)


def parse_id(cls: Any, text: str) -> object:
    """Return the value that a text spells, if the class is `int`, `UUID` or an ID type, and otherwise that text."""
    if cls in (int, UUID) or is_id_type(cls):
        return cls(text if issubclass(cls, str) else int(text) if issubclass(cls, int) else text.strip())
    return text


def read_id(annotation: Any, stored: Any) -> Any:
    """Return parsed JSON as an ID of a declared type. If it is none, return it unchanged, for msgspec to refuse."""
    cls = get_origin(annotation) or annotation
    if is_id_type(cls) and issubclass(cls, int):  # The key of a dictionary is stored as a text.
        return cls(int(stored)) if type(stored) in (int, str) and str(int(stored)) == str(stored) else stored
    with suppress(AttributeError):  # A constructor that wants another type may raise it. msgspec then names the field.
        return cls(stored) if is_id_type(cls) and type(stored) is str else stored
    return stored
