"""The application's classes, drawn from all three libraries, with aliases, ID types and nested personal fields."""

import dataclasses
from typing import NamedTuple

import msgspec
import pydantic
from app_examples.drawn_records import KINDS, WRAPPERS, record
from app_examples.id_types import Number
from pydantic.alias_generators import to_camel, to_pascal

from app_model.domain import ERASED, FIELDS, OWNERS, SALES, Value
from rewind.app import Erased

RENAMES = None, to_camel, to_pascal


class Shape(NamedTuple):
    """How a field holds its value: as it is, or within a `record` class, which a wrapper may put into a collection."""

    annotation: object
    record: object = None
    wrapper: str = "plain"

    @property
    def path(self):
        """The steps from the field to the value."""
        return f".{WRAPPERS[self.wrapper][2]}inner_text" if self.record else ""

    def wrap(self, value):
        if self.record:
            return WRAPPERS[self.wrapper][1](self.record(inner_text=value))
        return Number(value) if self.annotation is Number else value

    def unwrap(self, held):
        if not self.record:
            return int(held) if self.annotation is Number else held
        inner = held["home"] if self.wrapper == "dictionary" else held[0] if isinstance(held, list | tuple) else held
        return inner.get("inner_text") if isinstance(inner, dict) else inner.inner_text


class Classes:
    """A class for each kind of event, and the translation between its objects and values."""

    def __init__(self, random):
        self.by_kind, self._shapes, styles = {}, {}, {}
        for kind, names in FIELDS.items():
            base = SALES[0] if kind in SALES[1:] else None
            styles[kind] = style, rename = styles.get(base) or (
                random.choice(["dataclass", "struct", "model"]),
                random.choice(RENAMES),
            )
            inherited = self._shapes.get(base, {})
            own = {name: _draw_shape(random, style, name) for name in names if name not in inherited}
            self._shapes[kind] = inherited | own
            self.by_kind[kind] = _make_class(kind, style, rename, own, self.by_kind.get(base))

    def path(self, kind, name):
        return name + self._shapes[kind][name].path

    def build(self, value):
        shapes = self._shapes[value.kind]
        return self.by_kind[value.kind](**{name: shape.wrap(getattr(value, name)) for name, shape in shapes.items()})

    def value_of(self, event):
        if type(event) is Erased:
            return ERASED
        kind = type(event).__name__
        return Value(kind, **{name: shape.unwrap(getattr(event, name)) for name, shape in self._shapes[kind].items()})


def _draw_shape(random, style, name):
    if name not in OWNERS:
        return Shape(Number if name == "customer" and style != "model" and random.random() < 0.3 else int)
    if random.random() < 0.6:
        return Shape(str | None)
    library = "pydantic" if style == "model" else "msgspec"
    kinds = [each for each in KINDS[library] if library == "pydantic" or "pydantic" not in each]
    inner = record(random.choice(kinds), random.choice(RENAMES), "inner_text", str, {})
    wrapper = random.choice([each for each in WRAPPERS if each != "alias" or library == "pydantic"])
    return Shape(WRAPPERS[wrapper][0](inner), inner, wrapper)


def _make_class(kind, style, rename, shapes, base):
    defaults = {name: (None,) if name in OWNERS and not shape.record else () for name, shape in shapes.items()}
    specs = [(name, shape.annotation, *defaults[name]) for name, shape in shapes.items()]
    if style == "dataclass":
        return dataclasses.make_dataclass(kind, specs, bases=(base,) if base else (), kw_only=True)
    if style == "struct":
        return msgspec.defstruct(kind, specs, bases=base and (base,), rename=rename, kw_only=True)
    how = {"__base__": base} if base else {"__config__": {"alias_generator": rename, "populate_by_name": True}}
    return pydantic.create_model(
        kind, **how, **{name: (annotation, *(rest or [...])) for name, annotation, *rest in specs}
    )
