"""Objects as JSON. The bytes must never change: SQL, other languages and retries across an upgrade rely on them."""

from collections.abc import Callable, Mapping
from copy import deepcopy
from datetime import date
from functools import partial
from typing import Any

import msgspec

from rewind.app.base.interrupts import succeeds
from rewind.app.codec.comparison import ATOMS, Comparison
from rewind.app.codec.fields import is_model, stored_fields
from rewind.app.codec.id_types import is_id_type, plain_id
from rewind.app.codec.user_code import reads_clock

PATH_LENGTH_MAX = 100  # An error's path ends here, because an object may contain itself.
USE_MODEL = "make the event a pydantic model, in which a class of your own may need `__get_pydantic_core_schema__`"
_ARRAYS = list, tuple, set, frozenset


def serialize(value: Any, *, omit_unset: bool) -> bytes:
    """Return an object as JSON."""
    if not hasattr(value, "model_dump_json"):
        return _encode(value)
    text: str
    if omit_unset:
        text = _with_changed_fields_set(value).model_dump_json(by_alias=True, round_trip=True, exclude_unset=True)
    else:
        text = value.model_dump_json(by_alias=True, round_trip=True)
    return text.encode()


def quiet_serializer(cls: Any) -> Callable[[Any], bytes]:
    """Return a fast function for a class's JSON, with which pydantic does not warn of values of undeclared types."""
    if not is_model(cls):
        return _encode
    return lambda value: cls.__pydantic_serializer__.to_json(value, by_alias=True, round_trip=True, warnings=False)


def why_unstorable(event: Any) -> str:
    """Return which field of an event `serialize` fails at, and the way out. Keys are data, and so are not named."""
    value, path, advice = event, "", USE_MODEL
    if is_model(cls := type(event)):
        dump = partial(event.model_dump_json, warnings=False)
        path = next((name for name in cls.model_fields if not succeeds(dump, include={name})), "model_extra")
        value, advice = getattr(event, path), "give the field a serializer and a validator"
    while not is_model(cls) and not is_model(type(value)) and len(path) < PATH_LENGTH_MAX:
        items = [*value, *value.values()] if isinstance(value, dict) else value if isinstance(value, _ARRAYS) else ()
        parts = [(f".{each.name}", getattr(value, each.name, None)) for each in stored_fields(type(value)) or ()]
        if not (bad := [part for part in parts or [("[]", each) for each in items] if not succeeds(_encode, part[1])]):
            break
        path, value = path + bad[0][0], bad[0][1]
    problem = f"field {path.lstrip('.')} of {cls.__name__} cannot be stored as JSON ({type(value).__name__})"
    return f"{problem}: give a valid text, a number or a dataclass instead, or {advice}"


def _encode_other(value: object) -> object:
    if isinstance(value, date):  # Tools that freeze the time return subclasses of `date` and `datetime`.
        return value.isoformat()
    if not is_id_type(type(value)):
        raise TypeError(f"objects of type {type(value).__name__} are not supported")
    return plain_id(value)


_encode = msgspec.json.Encoder(enc_hook=_encode_other).encode


def _with_changed_fields_set(model: Any) -> Any:
    """Return a model, or a copy, in which a field is unset only if a reader's default gives the same value.

    pydantic also counts a list that was filled in place as unset, and the ID that a default factory has made.
    """
    changed: list[tuple[Any, str]] = []
    _find_changed(model, changed)
    if not changed:
        return model
    copies: dict[int, Any] = {}
    model = deepcopy(model, copies)
    for original, name in changed:
        copies[id(original)].model_fields_set.add(name)
    return model


def _find_changed(value: Any, changed: list[tuple[Any, str]]) -> None:
    """Add the unset fields that must be stored, of all models within a value."""
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        for item in value.values() if isinstance(value, Mapping) else value:
            _find_changed(item, changed)
    elif type(value) not in ATOMS:
        for field in stored_fields(type(value)) or ():
            before = len(changed)
            _find_changed(getattr(value, field.name), changed)
            is_unset = is_model(type(value)) and field.name not in value.model_fields_set
            if is_unset and (
                len(changed) > before or reads_clock(field.factory) or not _has_default(value, field.name)
            ):
                changed.append((value, field.name))
        _find_changed(getattr(value, "__pydantic_extra__", None), changed)


def _has_default(model: Any, name: str) -> bool:
    try:
        default = type(model).model_fields[name].get_default(call_default_factory=True)
    except ValueError:  # The factory needs the other fields.
        return False
    value = getattr(model, name)
    has_same_fields_set = getattr(value, "model_fields_set", None) == getattr(default, "model_fields_set", None)
    return has_same_fields_set and type(value) is type(default) and Comparison().is_same(value, default)
