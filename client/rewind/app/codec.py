"""The codec: objects to events and back. Its errors never quote an event's data, because logs cannot be erased."""

import re
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from enum import Enum
from itertools import product
from types import UnionType
from typing import TYPE_CHECKING, Annotated, Any, Generic, TypeVar, Union, get_args, get_origin, get_type_hints
from uuid import UUID

import msgspec

from rewind.app.fields import changed_field, field_names
from rewind.app.timer_events import TIMERS_TYPE
from rewind.arguments import check_type
from rewind.errors import InvalidArgument, RewindError
from rewind.events import Event, NewEvent, is_imported_tombstone
from rewind.queries import Match

if TYPE_CHECKING:
    from typing_extensions import TypeForm

E = TypeVar("E")
Metadata = Mapping[str, Any] | None


class UndecodableEvent(RewindError):  # noqa: N818 - public names have no "Error" suffix
    """The event at `version` of `stream` has a `type` that the codec does not know, or data that does not fit."""

    def __init__(self, stream: str, version: int, event_type: str, reason: str) -> None:
        super().__init__(stream, version, event_type, reason)
        self.stream = stream
        self.version = version
        self.type = event_type

    def __str__(self) -> str:
        event = f"event {self.version}" if self.version else "a new event"
        return f"{event} of stream {self.stream!r}, of type {self.type!r}, {self.args[3]}"


@dataclass(frozen=True)
class Erased:
    """An event whose content was erased. `type` is its stored name."""

    type: str


@dataclass(frozen=True)
class Tombstone:
    """The record of a deletion. `type` is `$erased`, `$deleted` or `$truncated`."""

    type: str
    _versions: Container[int] = field(default=(), repr=False, compare=False)

    def covers(self, version: int) -> bool:
        """Return whether it has erased or deleted this version of its stream."""
        return version in self._versions


class Codec(Generic[E]):
    """Stores the dataclasses, msgspec structs and pydantic models of a union as JSON.

    `names`: the stored name of a class, if it is not the class's own. `old`: how to read a name that is no longer
    written: as a class, with a function of the parsed JSON, or not at all (None). `tags`: fields and their labels. Such
    a field gives its event the tag `label:value`, one for each item of a collection, and none for None.

    Raises `InvalidArgument` for a class that cannot be stored, a name that is used twice, and an unknown field.
    """

    types: tuple[str, ...]
    """All stored names, the old ones included."""
    accepts_erased: bool
    """Whether `Erased` is in the union."""

    def __init__(
        self,
        union: "TypeForm[E]",
        *,
        names: Mapping[type, str] | None = None,
        old: Mapping[str, Callable[[Any], E] | type | None] | None = None,
        tags: Mapping[str, str] | None = None,
    ) -> None:
        classes, names, old, tags = _members(union), names or {}, old or {}, tags or {}
        self._fields = {cls: _field_names(cls) for cls in classes if cls not in (Erased, Tombstone)}
        self._names: dict[type, str] = {cls: names.get(cls, cls.__name__) for cls in self._fields}
        self.accepts_erased = Erased in classes
        self.types = tuple(map(check_type, (*self._names.values(), *old)))
        for name in self.types:
            if self.types.count(name) > 1 or name.startswith("$"):
                raise InvalidArgument(f"the stored name {name!r} is used twice or begins with $: change it in `names`")
        for cls in (*names, *(how for how in old.values() if isinstance(how, type))):
            self._name_of(cls)
        if unknown := set(tags).difference(*self._fields.values()):
            raise InvalidArgument(f"`tags` names fields that no class of the union has: {sorted(unknown)}")
        self._labels = {cls: {name: tags[name] for name in own if name in tags} for cls, own in self._fields.items()}
        self._skipped = {TIMERS_TYPE, *(name for name, how in old.items() if how is None)}
        self._old = {name: how for name, how in old.items() if how is not None}
        self._decoders = {name: _decoder(cls) for cls, name in self._names.items()}
        self._decoders |= {name: _decoder(how) for name, how in self._old.items()}

    def encode(self, value: E, *, id: UUID | None = None, metadata: Metadata = None) -> NewEvent:
        """Return the event for an object. Raises `InvalidArgument` for a foreign class, or if JSON changes it."""
        name = self._name_of(type(value))
        try:
            if dump := getattr(value, "model_dump_json", None):
                data = dump(by_alias=True, round_trip=True).encode()
            else:
                data = _encode(value)
        except (TypeError, ValueError) as error:
            raise InvalidArgument(f"a field of {type(value).__name__} cannot be stored as JSON") from error
        self._check_unchanged(name, value, data)
        tags = [tag for each, label in self._labels[type(value)].items() for tag in _tags(label, getattr(value, each))]
        return NewEvent(name, data, id, metadata, tags=tuple(dict.fromkeys(tags)))

    def decode(self, event: Event) -> E | Erased | Tombstone | None:
        """Return the object in an event, or None for a skipped type and for `$timers`. Raises `UndecodableEvent`."""
        name = event.type
        if (decode := self._decoders.get(name)) is None:
            if name in self._skipped:
                return None
            if event.is_tombstone:
                return _tombstone(event)
            reason = "is unknown: add its class to the codec, or list the type in `old`"
        elif not event.data and event.erased:
            return Erased(name)
        else:
            try:
                value: E = decode(event.data)
            except Exception as error:  # noqa: BLE001 - validators and the functions in `old` may raise anything
                reason = f"does not fit its class ({self._summary(error)}): a changed class needs a new stored name"
            else:
                if type(value) in self._names:
                    return value
                reason = f"was converted to {type(value).__name__}, which is not in the codec's union"
        # This is outside the `except` block, so that the error has no context that quotes the data.
        raise UndecodableEvent(event.stream, event.version, name, reason)

    def _check_unchanged(self, name: str, value: E, data: bytes) -> None:
        try:
            if (read := self._decoders[name](data)) == value:
                return
        except Exception:  # noqa: BLE001 - `decode` reports it, and commands call that before they append
            return
        if changed := changed_field(value, read):
            raise InvalidArgument(
                f"field {changed} of {type(value).__name__} would be read back with another value: JSON keeps no "
                "infinity, NaN, secret, subclass of the declared class, or field with an alias for one direction only"
            )

    def _check_queried(self, query: Sequence[Match]) -> None:
        """Refuse the types of a query that would miss events, because nodes know only the stored names."""
        types = {name for match in query for name in match.types}
        if unknown := {name for name in types.difference(self.types) if not name.startswith("$")}:
            raise InvalidArgument(f"the query has types that are no stored names of the codec: {sorted(unknown)}")
        for match, (name, how) in product(query, self._old.items()):
            is_read = any((not each.types or name in each.types) and {*each.tags} <= {*match.tags} for each in query)
            if not is_read and (current := self._results_of(how).intersection(match.types)):
                raise InvalidArgument(
                    f"the query names {min(current)!r} but not {name!r}, which `old` may turn into it: add that type, "
                    "or annotate the return type of its function if that is another class"
                )

    def _results_of(self, how: Callable[..., object]) -> set[str]:
        """Return the stored names of the classes that an entry of `old` may produce."""
        try:
            classes = [how] if isinstance(how, type) else _members(get_type_hints(how)["return"])
            return {self._names[cls] for cls in classes}
        except (KeyError, NameError, TypeError):
            return set(self._names.values())

    def _name_of(self, cls: type) -> str:
        if cls not in self._names:
            raise InvalidArgument(f"{cls!r} is not one of the event classes in the codec's union")
        return self._names[cls]

    def _summary(self, error: Exception) -> str:
        """Return an error's class, and those declared fields that a message of msgspec or pydantic names."""
        named = set(re.findall(r"(?:`\$\.|field `|\n)(\w+)", str(error)))
        found = {name for names in self._fields.values() for name in names if name in named}
        return ", field ".join([type(error).__name__, *sorted(found)])


# Tools that freeze the time return subclasses of `date` and `datetime`, which msgspec passes to this hook.
def _encode_other(value: object) -> str:
    if not isinstance(value, date):
        raise TypeError(f"objects of type {type(value).__name__} are not supported")
    return value.isoformat()


_encode = msgspec.json.Encoder(enc_hook=_encode_other).encode


def _tags(label: str, value: object) -> list[str]:
    items = value if isinstance(value, list | tuple | set | frozenset) else [value]
    if not all(item is None or isinstance(item, str | int | UUID | Enum | date) for item in items):
        raise InvalidArgument(f"the field for the tag {label!r} must hold texts, integers, UUIDs, enums or dates")
    return sorted(f"{label}:{item.value if isinstance(item, Enum) else item}" for item in items if item is not None)


def _members(union: Any) -> list[Any]:
    """Return the classes of a union, which may contain `Annotated` and the aliases of `type` statements."""
    if hasattr(union, "__value__"):
        return _members(union.__value__)
    if get_origin(union) is Annotated:
        return _members(get_args(union)[0])
    if get_origin(union) in (Union, UnionType):
        return [cls for member in get_args(union) for cls in _members(member)]
    return [union]


def _field_names(cls: object) -> list[str]:
    if (names := field_names(cls)) is not None:
        return names
    raise InvalidArgument(f"{cls!r} is no dataclass, msgspec struct or pydantic model: give a union of those, A | B")


def _decoder(how: Any) -> Callable[[bytes], Any]:
    if not callable(how):
        raise InvalidArgument(f"{how!r} in `old` is not a class, a function or None")
    if not isinstance(how, type):
        return lambda data: how(msgspec.json.decode(data))
    try:
        return getattr(how, "model_validate_json", None) or msgspec.json.Decoder(how).decode
    except (TypeError, NameError) as error:
        raise InvalidArgument(f"{how.__name__} cannot be read from JSON: {error}") from None


def _tombstone(event: Event) -> Tombstone:
    if event.type == "$truncated" and is_imported_tombstone(event):
        return Tombstone(event.type)  # The events that it deleted were not copied, and others have their versions.
    try:
        data = msgspec.json.decode(event.data)
        if (versions := data.get("versions", "all")) != "all":
            return Tombstone(event.type, frozenset(versions))
        return Tombstone(event.type, range(1, data.get("before", event.version)))
    except (msgspec.DecodeError, ValueError, TypeError, AttributeError):  # Anybody can append an event of this type.
        return Tombstone(event.type)
