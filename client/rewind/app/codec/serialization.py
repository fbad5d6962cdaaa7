"""Objects as JSON. pydantic serializes its own models, and msgspec serializes all other objects.

The bytes must never change: SQL, other languages and retries across an upgrade rely on them.
"""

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
    """Return an object as JSON. `omit_unset` leaves out the fields of a pydantic model that a reader can restore."""
    if not hasattr(value, "model_dump_json"):
        return _encode(value)
    text: str = (
        _with_changed_fields_set(value).model_dump_json(by_alias=True, round_trip=True, exclude_unset=True)
        if omit_unset
        else value.model_dump_json(by_alias=True, round_trip=True)
    )
    return text.encode()


def quiet_serializer(cls: Any) -> Callable[[Any], bytes]:
    """Return a fast function for a class's JSON, with which pydantic does not warn of values of undeclared types."""
    if not is_model(cls):
        return _encode
    return lambda value: cls.__pydantic_serializer__.to_json(value, by_alias=True, round_trip=True, warnings=False)


def why_unstorable(event: Any) -> str:
    """Return an error message that names the field at which `serialize` fails, and says what to do about it."""
    if is_model(cls := type(event)):
        dump = partial(event.model_dump_json, warnings=False)
        path = next((name for name in cls.model_fields if not succeeds(dump, include={name})), "model_extra")
        value, advice = getattr(event, path), "give the field a serializer and a validator"
    else:
        (path, value), advice = _find_unencodable(event), USE_MODEL
    problem = f"field {path.lstrip('.')} of {cls.__name__} cannot be stored as JSON ({type(value).__name__})"
    return f"{problem}: give a valid text, a number or a dataclass instead, or {advice}"


def _find_unencodable(value: Any) -> tuple[str, Any]:
    """Return the path, such as `.lines[].price`, and the value of the innermost part that msgspec cannot encode.

    The search ends at a pydantic model, because msgspec cannot encode a model, whatever its fields hold.
    """
    path = ""
    while not is_model(type(value)) and len(path) < PATH_LENGTH_MAX:
        if not (failing := [(step, part) for step, part in _parts(value) if not succeeds(_encode, part)]):
            break
        step, value = failing[0]
        path += step
    return path, value


def _parts(value: Any) -> list[tuple[str, Any]]:
    """Return a value's fields or items, each after its step in a path. Keys are data, so no step names a key."""
    if fields := stored_fields(type(value)):
        return [(f".{field.name}", getattr(value, field.name, None)) for field in fields]
    if isinstance(value, Mapping):
        return [("[]", item) for item in (*value, *value.values())]
    return [("[]", item) for item in value] if isinstance(value, _ARRAYS) else []


def _encode_other(value: object) -> object:
    """Return what msgspec should encode in place of a value whose type it does not know."""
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
    copies: dict[int, Any] = {}  # `deepcopy` records each copy here, under the `id` of its original.
    model = deepcopy(model, copies)
    for original, name in changed:
        copies[id(original)].model_fields_set.add(name)
    return model


def _find_changed(value: Any, changed: list[tuple[Any, str]]) -> None:
    """Add the unset fields that must be stored to `changed`, as (model, name), for all models within a value.

    An unset field must be stored if it contains such a field, if its default depends on the time, or if its value
    differs from its default.
    """
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        for item in value.values() if isinstance(value, Mapping) else value:
            _find_changed(item, changed)
    elif type(value) not in ATOMS:
        for field in stored_fields(type(value)) or ():
            before = len(changed)
            _find_changed(getattr(value, field.name), changed)
            is_unset = is_model(type(value)) and field.name not in value.model_fields_set
            contains_changed = len(changed) > before
            if is_unset and (contains_changed or reads_clock(field.factory) or not _has_default(value, field.name)):
                changed.append((value, field.name))
        _find_changed(getattr(value, "__pydantic_extra__", None), changed)


def _has_default(model: Any, name: str) -> bool:
    """Return whether a model's field has exactly the value that a reader would get as its default."""
    try:
        default = type(model).model_fields[name].get_default(call_default_factory=True)
    except ValueError:  # The factory needs the other fields.
        return False
    value = getattr(model, name)
    has_same_fields_set = getattr(value, "model_fields_set", None) == getattr(default, "model_fields_set", None)
    return has_same_fields_set and type(value) is type(default) and Comparison().is_same(value, default)
