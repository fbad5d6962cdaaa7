"""The removal of members from JSON objects and msgpack maps. Its results belong to the data format, and never change.

A member's *path* is the keys that lead to it, joined by dots. Lists add nothing to a path, so it reaches each item.

Libraries differ by version in what they accept, lose repeated keys, and recurse as deep as the caller's stack allows.
So these parsers are loops of our own, which cut bytes out and re-encode no value. Whether they accept a text does not
depend on the paths, and they accept all that they return. So neither order nor repetition of removals matters.
"""

import json
import re
from collections.abc import Container
from dataclasses import dataclass

PATH_LENGTH_MAX = 255
DEPTH_MAX = 500  # It equals `NESTING_MAX`, but must stay if that changes.
VALUES_MAX = 32_768  # Parsing so many takes about 100 ms, and a node cannot pause within an event.

_SPACE, _STRING = r"[ \t\n\r]*", r'"[^"\x00-\x1f]*"'
_SCALAR = rf"{_STRING}|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?|true|false|null"
_VALUE = re.compile(rf"{_SPACE}(?:{_SCALAR}|\{{{_SPACE}\}}|\[{_SPACE}\]|([{{\[])){_SPACE}").match
_KEY = re.compile(rf"{_SPACE}({_STRING}){_SPACE}:").match
_SKIP_SPACE = re.compile(_SPACE).match
_BAD_ESCAPE = re.compile(r"\\(?![/bfnrt]|u[0-9a-fA-F]{4})").search
_NO_JSON = "is no JSON object"


class UnparsableError(ValueError):
    """Bytes in which members cannot be found. The message completes "the data …", and never quotes them."""


@dataclass(slots=True)
class _Open:
    """An object, map or list whose end has not been reached. `kept` counts the members that stay."""

    has_keys: bool
    prefix: str
    start: int  # JSON: where the current member begins. msgpack: the number of the piece that is its header.
    kept: int = 0
    left: int = 0  # msgpack: the members that are yet to be read
    is_removing: bool = False  # JSON: whether the current member is removed


def _prefix(path: str) -> str:
    """Return how the paths below a member begin. A longer one could match nothing either."""
    return path[:PATH_LENGTH_MAX] + "."


def json_without(data: bytes, paths: Container[str], found: set[str]) -> bytes:
    """Return a JSON object without the members at some paths, and add those to `found`. Raises `UnparsableError`."""
    try:
        text = data.decode()
    except UnicodeDecodeError:
        text = ""
    masked = text.replace("\\\\", "__").replace('\\"', "__")  # Here, each string ends at the next quote.
    if text.startswith("\ufeff"):
        raise UnparsableError(f"{_NO_JSON}, but begins with a byte order mark")
    if not masked.lstrip().startswith("{") or _BAD_ESCAPE(masked):
        raise UnparsableError(_NO_JSON)
    pieces, at = [], 0
    for start, stop in sorted(_json_cuts(text, masked, paths, found)):
        pieces.append(text[at:start])
        at = max(at, stop)  # A cut may lie within another.
    return "".join((*pieces, text[at:])).encode() if pieces else data


def _json_cuts(text: str, masked: str, paths: Container[str], found: set[str]) -> list[tuple[int, int]]:
    cuts: list[tuple[int, int]] = []
    stack: list[_Open] = []
    at, prefix = 0, ""
    for _ in range(VALUES_MAX):
        if not (value := _VALUE(masked, at)):
            raise UnparsableError(_NO_JSON)
        if value[1]:
            at = value.end(1)
            stack.append(_Open(value[1] == "{", prefix, at))
            if len(stack) > DEPTH_MAX:
                raise UnparsableError(f"is nested deeper than {DEPTH_MAX} levels")
        else:
            at = _end_members(masked, value.end(), stack, cuts)
            if not stack:
                return cuts
        inner = stack[-1]
        prefix = inner.prefix
        if inner.has_keys:
            if not (key := _KEY(masked, at)):
                raise UnparsableError(_NO_JSON)
            quoted = text[key.start(1) : key.end(1)]
            path = prefix + (json.loads(quoted) if "\\" in quoted else quoted[1:-1])
            inner.start, inner.is_removing = at, path in paths
            if inner.is_removing:
                found.add(path)
            at, prefix = key.end(), _prefix(path)
    raise UnparsableError(f"has more than {VALUES_MAX} values")


def _end_members(masked: str, at: int, stack: list[_Open], cuts: list[tuple[int, int]]) -> int:
    """Pass the closing brackets and the comma after a value, and return where the next member begins."""
    while stack:
        inner, mark = stack[-1], masked[at : at + 1]
        if inner.is_removing:  # It takes the spaces around it, and one comma.
            cuts.append((inner.start - 1, at) if inner.kept else (inner.start, at + (mark == ",")))
        else:
            inner.kept += 1
        if mark == ",":
            return at + 1
        if mark != ("}" if inner.has_keys else "]") or not (space := _SKIP_SPACE(masked, at + 1)):
            raise UnparsableError(_NO_JSON)
        stack.pop()
        at = space.end()
    if at < len(masked):
        raise UnparsableError(_NO_JSON)
    return at


# For each first byte of a msgpack value: its kind, the width of its length field, and the length to add to that.
_FORMS = (
    dict.fromkeys((*range(0x80), 0xC0, 0xC2, 0xC3, *range(0xE0, 0x100)), ("other", 0, 0))
    | {0x80 + length: ("map", 0, length) for length in range(16)}
    | {0x90 + length: ("list", 0, length) for length in range(16)}
    | {0xA0 + length: ("text", 0, length) for length in range(32)}
    | {0xC4 + number: ("other", 1 << number % 3, number // 3) for number in range(6)}
    | {byte: ("other", 0, size) for byte, size in enumerate((4, 8, 1, 2, 4, 8, 1, 2, 4, 8, 2, 3, 5, 9, 17), 0xCA)}
    | {0xD9 + number: ("text", 1 << number, 0) for number in range(3)}
    | {0xDC: ("list", 2, 0), 0xDD: ("list", 4, 0), 0xDE: ("map", 2, 0), 0xDF: ("map", 4, 0)}
)
_VALUES_PER_MEMBER = {"map": 2, "list": 1}
_NO_MAP = "is no msgpack map"


def map_header(count: int) -> bytes:
    """Return the shortest header of a map in an event's metadata."""
    return bytes([0x80 + count]) if count < 1 << 4 else b"\xde" + count.to_bytes(2)


def msgpack_without(packed: bytes, paths: Container[str], found: set[str]) -> tuple[int, bytes]:
    """Do the same for an event's metadata. Return the number of remaining pairs, and their bytes without a header."""
    kind, length, at = _head(packed, 0)
    if kind != "map" or _skip(packed, 0) != len(packed):
        raise UnparsableError(_NO_MAP)
    root = _Open(has_keys=True, prefix="", start=0, kept=length, left=length)
    stack, pieces = [root], [b""]
    while stack:
        inner, start = stack[-1], at
        if not inner.left:
            stack.pop()
            continue
        inner.left -= 1
        prefix = inner.prefix
        if inner.has_keys:
            (kind, length, _), at = _head(packed, at), _skip(packed, at)
            path = prefix + (packed[at - length : at].decode(errors="surrogateescape") if kind == "text" else "\0")
            if path in paths:
                found.add(path)
                inner.kept -= 1
                pieces[inner.start], at = map_header(inner.kept), _skip(packed, at)
                continue
            pieces.append(packed[start:at])
            start, prefix = at, _prefix(path)
        kind, length, at = _head(packed, at)
        if kind in _VALUES_PER_MEMBER:
            stack.append(_Open(kind == "map", prefix, len(pieces), length, length))
        pieces.append(packed[start:at])
    return root.kept, b"".join(pieces[1:])


def _head(packed: bytes, at: int) -> tuple[str, int, int]:
    """Return a value's kind and length, and where it ends, or where the members of a map or list begin."""
    if at >= len(packed) or packed[at] not in _FORMS:
        raise UnparsableError(_NO_MAP)
    kind, width, length = _FORMS[packed[at]]
    length += int.from_bytes(packed[at + 1 : at + 1 + width]) if width else 0
    return kind, length, at + 1 + width + (0 if kind in _VALUES_PER_MEMBER else length)


def _skip(packed: bytes, at: int) -> int:
    left = 1
    while left:
        kind, length, at = _head(packed, at)
        left += length * _VALUES_PER_MEMBER.get(kind, 0) - 1
    return at
