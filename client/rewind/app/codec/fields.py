"""The fields of *records*: dataclasses, msgspec structs, pydantic models, and the attrs classes within them.

pydantic and attrs are optional, so their classes are recognised by their attributes.
"""

from collections.abc import Callable, Iterator
from dataclasses import MISSING, fields, is_dataclass
from functools import lru_cache
from types import GenericAlias, NoneType
from typing import Annotated, Any, NamedTuple, TypeVarTuple, Union, Unpack, get_args, get_origin, get_type_hints

import msgspec

from rewind.app.base.interrupts import ignoring_errors

CLASSES_MAX = 4096  # More than an application declares. The limit is for programs that generate classes.


class Field(NamedTuple):
    """A field that is stored, under `key`. `factory` makes its default.

    `rivals`: the records that share a union with a plain type in its annotation, as in `Payment | dict`.
    """

    name: str
    key: str
    factory: Callable[..., object] | None
    rivals: tuple[type, ...]


def is_model(cls: type) -> bool:
    """Return whether a class is a pydantic model."""
    return hasattr(cls, "model_validate_json")


def field_names(cls: object) -> list[str] | None:
    """Return the names of all fields of a class, or None if it is no dataclass, struct or model."""
    if isinstance(cls, type):
        if is_dataclass(cls):
            return [each.name for each in fields(cls)]
        for attribute in ("__struct_fields__", "model_fields"):
            if hasattr(cls, attribute):
                return list(getattr(cls, attribute))
    return None


def _stored_fields(cls: Any) -> tuple[Field, ...] | None:
    """Return a record's fields, except those that its model excludes. Return None for any other class."""
    hints = {}
    if is_model(cls):
        hints = {name: info.annotation for name, info in cls.model_fields.items()}
    elif is_dataclass(cls):
        with ignoring_errors():  # A class in `Any` is stored even if its annotations cannot be evaluated.
            hints = get_type_hints(cls, include_extras=True)
    if infos := getattr(cls, "model_fields" if is_model(cls) else "__pydantic_fields__", None):
        found = [
            (name, info.serialization_alias or name, info.default_factory)
            for name, info in infos.items()
            if not _is_excluded(info)
        ]
    elif is_dataclass(cls):
        found = [
            (f.name, f.name, None if f.default_factory is MISSING else f.default_factory)
            for f in fields(cls)
            if not _is_excluded(f.default, *getattr(hints.get(f.name), "__metadata__", ()))
        ]
    elif issubclass(cls, msgspec.Struct):
        defaults = dict(zip(cls.__struct_fields__[::-1], cls.__struct_defaults__[::-1], strict=False))
        keys = zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True)
        found = [(name, key, getattr(defaults.get(name), "factory", None)) for name, key in keys]
    elif hasattr(cls, "__attrs_attrs__"):
        found = [(f.name, f.name, getattr(f.default, "factory", None)) for f in cls.__attrs_attrs__]
    else:
        return () if is_model(cls) else None
    return tuple(Field(name, key, factory, tuple(_rivals(hints.get(name), ()))) for name, key, factory in found)


stored_fields: Callable[[type], tuple[Field, ...] | None] = lru_cache(CLASSES_MAX)(_stored_fields)


def _is_excluded(*infos: object) -> bool:
    """Return whether one of these is a pydantic `Field` that keeps its field out of the JSON."""
    return any(getattr(info, "exclude", None) is True or callable(getattr(info, "exclude_if", None)) for info in infos)


def union_members(union: Any, *, fills_aliases: bool = True) -> list[Any]:
    """Return the members of a union, which may contain `Annotated` and the aliases of `type` statements."""
    if hasattr(union, "__value__"):
        parts = [_aliased(union) if fills_aliases else union.__value__]
    elif get_origin(union) is Annotated:
        parts = [get_args(union)[0]]
    elif get_origin(union) is Union:
        parts = list(get_args(union))
    else:
        return [union]
    return [member for part in parts for member in union_members(part, fills_aliases=fills_aliases)]


def _aliased(alias: Any) -> Any:
    """Return the value of a `type` statement, with the arguments of a generic one filled in."""
    value = alias.__value__
    if arguments := get_args(alias):
        # A tuple that lists the parameters before the value takes its arguments in the order of the alias.
        parameters = (Unpack[each] if isinstance(each, TypeVarTuple) else each for each in alias.__type_params__)
        template: Any = GenericAlias(tuple, (*parameters, value))
        value = get_args(template[arguments])[-1]
    return NoneType if value is None else value


def _rivals(annotation: object, outer: tuple[object, ...]) -> Iterator[type]:
    if annotation in outer:  # An alias may contain itself.
        return
    members = [member for member in union_members(annotation) if member is not NoneType]
    classes = [get_origin(member) or member for member in members]
    records = [cls for cls in classes if field_names(cls) is not None]
    if len(records) < len(members):
        yield from records
    for member in members:
        for argument in get_args(member):
            yield from _rivals(argument, (*outer, annotation))
