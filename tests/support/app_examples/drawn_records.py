"""Generated classes of all three libraries, for tests that draw their events' shapes."""

from collections.abc import Sequence
from dataclasses import field, make_dataclass
from itertools import count
from types import new_class
from typing import Annotated, Generic, NewType, TypeAliasType, TypeVar

import msgspec
import pydantic
from typing_extensions import TypedDict

T = TypeVar("T")
NUMBERS = count()
WRAPPERS = {  # the annotation around a record, the value around its object, and the further step of the path
    "plain": (lambda cls: cls, lambda value: value, ""),
    "list": (lambda cls: list[cls], lambda value: [value, value], ""),
    "sequence": (lambda cls: Sequence[cls], lambda value: [value], ""),
    "tuple": (lambda cls: tuple[cls, ...], lambda value: (value,), ""),
    "dictionary": (lambda cls: dict[str, cls], lambda value: {"home": value}, "home."),
    "new type": (lambda cls: NewType("Named", cls), lambda value: value, ""),
    "annotated": (lambda cls: Annotated[cls, "note"], lambda value: value, ""),
    "alias": (lambda cls: TypeAliasType(f"Alias{next(NUMBERS)}", cls), lambda value: value, ""),
}
KINDS = {  # The first three of each can be an event.
    "msgspec": ("struct", "dataclass", "pydantic dataclass", "typed dict", "generic struct"),
    "pydantic": ("model", "aliased model", "model", "dataclass", "pydantic dataclass", "typed dict", "generic model"),
}


def record(kind, rename, name, annotation, plain):
    """Return a class with one optional field, and with some `plain` ones."""
    title = f"Record{next(NUMBERS)}"
    config = pydantic.ConfigDict(alias_generator=rename, populate_by_name=True)
    optional = (T if "generic" in kind else annotation) | None
    if kind == "typed dict":
        return TypedDict(title, {**plain, name: optional}, total=False)
    if "struct" in kind:
        content = {"__annotations__": {**plain, name: optional}, name: None, "__module__": __name__}
        bases = (msgspec.Struct, *[Generic[T]] * ("generic" in kind))
        cls = new_class(title, bases, {"rename": rename}, lambda space: space.update(content))
    elif "dataclass" in kind:
        cls = make_dataclass(title, [*plain.items(), (name, optional, field(default=None))])
        cls = pydantic.dataclasses.dataclass(cls, config=config) if "pydantic" in kind else cls
    else:
        alias = {"serialization_alias": "x-1", "validation_alias": pydantic.AliasChoices("x-1", "former")}
        default = pydantic.Field(None, **alias) if "aliased" in kind else None
        content = {"__annotations__": {**plain, name: optional}, name: default, "model_config": config}
        bases = (pydantic.BaseModel, *[Generic[T]] * ("generic" in kind))
        cls = new_class(title, bases, exec_body=lambda space: space.update(content, __module__=__name__))
    return cls[annotation] if "generic" in kind else cls
