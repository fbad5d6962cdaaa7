"""Layouts: the keys under which a class stores its fields, as the schema of its decoder has them.

The schemas of pydantic and msgspec have resolved what annotations only imply: alias generators, type variables,
`NewType` and forward references. Getting a model's schema forces pydantic to complete the model, so schemas are fetched
only when events are read.
"""

from collections.abc import Iterator, Mapping
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import Any

import msgspec.inspect

from rewind.app.codec.fields import CLASSES_MAX
from rewind.app.codec.id_types import is_id_type
from rewind.app.codec.user_code import nodes_in, schema_of

_RECORDS = msgspec.inspect.StructType, msgspec.inspect.DataclassType, msgspec.inspect.TypedDictType
# Types of pydantic's core schemas, and their keys that lead to the schema of the same JSON, or of a list's items.
_OPEN = frozenset({"any", "function-plain", "is-instance"})
_CONVERTING = frozenset({"function-before", "function-wrap", "function-plain"})
_INNER = ("schema", "items_schema", "choices", "lax_schema", "json_schema", "steps")
_ANY = {"type": "any"}


class Slot:
    """A field of a record, with the `keys` under which it is written or read. A key with dots is a path."""

    def __init__(self, name: str, keys: set[str], schema: Any, references: Mapping[str, Any]) -> None:
        self.name = name
        self.keys = keys
        self._schema, self._references = schema, references

    @cached_property
    def layout(self) -> Layout:
        """The layout of its value. It is made on demand, because a class may contain itself."""
        return Layout(self._schema, self._references)


class Layout:
    """All forms that one JSON value may have. As in an erasure's paths, a list counts as its items.

    `slots`: the fields of its records. `values`: a slot without keys for the values of each of its dictionaries.
    `tag_keys`: the keys that tell its records apart. `is_open`: it may be anything.
    """

    def __init__(self, schema: Any, references: Mapping[str, Any]) -> None:
        self.slots: list[Slot] = []
        self.values: list[Slot] = []
        self.tag_keys: set[str] = set()
        self.is_open = self.is_record = self._is_root_model = False
        self._references = references
        waiting, seen = [schema], set()
        while waiting:
            if id(each := waiting.pop()) not in seen:
                seen.add(id(each))
                waiting += self._add_pydantic(each) if isinstance(each, dict) else self._add_msgspec(each)

    def _add_msgspec(self, schema: Any) -> list[Any]:
        """Add a schema's own forms, and return the schemas of its further ones."""
        if isinstance(schema, msgspec.inspect.AnyType | msgspec.inspect.RawType | msgspec.inspect.CustomType):
            self.is_open |= not is_id_type(getattr(schema, "cls", None))
        elif hasattr(schema, "value_type"):
            self.values.append(Slot("", set(), schema.value_type, {}))
        elif isinstance(schema, _RECORDS) and not getattr(schema, "array_like", False):
            self.is_record = True
            self.slots += [Slot(each.name, {each.encode_name}, each.type, {}) for each in schema.fields]
            self.tag_keys.update(filter(None, [getattr(schema, "tag_field", None)]))
        inner = [getattr(schema, name) for name in ("type", "item_type") if hasattr(schema, name)]
        return [*inner, *getattr(schema, "types", ()), *getattr(schema, "item_types", ())]

    def _add_pydantic(self, schema: dict[str, Any]) -> list[Any]:
        kind = schema["type"]
        self.is_open |= kind in _OPEN
        self._is_root_model |= bool(schema.get("root_model"))
        if kind == "definition-ref":
            return [self._references.get(schema["schema_ref"], _ANY)]
        if kind in ("model-fields", "typed-dict"):
            self._add_fields(schema["fields"])
        elif kind == "dataclass-args":
            self._add_fields({each["name"]: each for each in schema["fields"]})
        elif kind == "dict" or "values_schema" in schema:
            self.values.append(Slot("", set(), schema.get("values_schema", _ANY), self._references))
        elif kind in _OPEN:  # `SkipValidation` and `PlainValidator` keep the declared type only for writing.
            return _schemas_in(schema.get("serialization", {}).get("schema"))
        elif kind != "json":  # No path leads into JSON that is stored within a text.
            return [each for key in _INNER for each in _schemas_in(schema.get(key))]
        return []

    def _add_fields(self, fields: Mapping[str, Any]) -> None:
        self.is_record = True
        written = {name: field.get("serialization_alias") or name for name, field in fields.items()}
        for name, field in fields.items():
            read = {name, *_alias_paths(field.get("validation_alias") or name)}.difference(written.values())
            self.slots.append(Slot(name, {written[name], *read}, field["schema"], self._references))
            if field["schema"].get("schema", field["schema"])["type"] == "literal":
                self.tag_keys |= self.slots[-1].keys

    def paths_of(self, path: str, *, may_be_key: bool = False) -> Iterator[str]:
        """Yield the paths in the JSON for a path of attributes. Below its first part, it may also name keys."""
        for slot, keys, rest in self._steps(path, may_be_key=may_be_key):
            inner = [f".{each}" for each in slot.layout.paths_of(rest, may_be_key=True)] if rest else [""]
            yield from (key + each for key in keys for each in inner)
        if self.is_open:
            yield path.removeprefix("root.") if self._is_root_model else path

    def omits_key(self, path: str) -> bool:
        """Return whether a path goes from a dictionary straight to a field of its values."""
        if any(slot.layout._reaches(path, set()) for slot in self.values):  # noqa: SLF001 - of this class
            return True
        return any(slot.layout.omits_key(rest) for slot, _, rest in self._steps(path, may_be_key=True) if rest)

    def _reaches(self, path: str, seen: set[int]) -> bool:
        """Return whether a path leads to a field of its records, or of those within its dictionaries."""
        for slot, _, rest in self._steps(path, may_be_key=True):
            if slot.name and (not rest or any(slot.layout.paths_of(rest, may_be_key=True))):
                return True
        new = [slot for slot in self.values if id(slot._schema) not in seen]  # noqa: SLF001 - of this module
        return any(slot.layout._reaches(path, {*seen, id(slot._schema)}) for slot in new)  # noqa: SLF001

    def _steps(self, path: str, *, may_be_key: bool) -> list[tuple[Slot, set[str], str]]:
        """Return each slot to which a path's first part leads, with its keys and the rest of the path."""
        name, _, rest = (path.removeprefix("root.") if self._is_root_model else path).partition(".")
        slots = [slot for slot in self.slots if slot.name == name]
        if may_be_key and not slots:
            slots = [slot for slot in self.slots if name in slot.keys]
        return [(slot, slot.keys, rest) for slot in slots] + [(slot, {name}, rest) for slot in self.values]


def _schemas_in(found: Any) -> list[Any]:
    """Return the schemas in a schema's entry: one, a list of them, or a union's choices with their labels or tags."""
    if isinstance(found, dict):
        return [found] if isinstance(found.get("type"), str) else _schemas_in(list(found.values()))
    items = [each[0] if isinstance(each, tuple) else each for each in found or ()]
    return [each for each in items if isinstance(each, dict)]


def _alias_paths(alias: Any) -> list[str]:
    """Return the paths of a validation alias, which is a key, a path, or a list of paths. Each ends before an index."""
    paths = [[alias]] if isinstance(alias, str) else alias if isinstance(alias[0], list) else [alias]
    return [".".join(takewhile(lambda part: isinstance(part, str), path)) for path in paths]


@lru_cache(CLASSES_MAX)
def _inspect(cls: type) -> tuple[Layout, bool]:
    schema = schema_of(cls)
    nodes = [node for node in nodes_in(schema) if isinstance(node.get("type"), str)]
    converts = any(node["type"] in _CONVERTING or node.get("custom_init") for node in nodes)
    return Layout(schema, {node["ref"]: node for node in nodes if "ref" in node}), converts


def layout_of(cls: type) -> Layout:
    """Return the layout of an event's class."""
    try:
        return _inspect(cls)[0]
    except NameError:  # It names a class that is not defined, so none of its events can be read yet.
        return Layout(_ANY, {})


def converts_keys(cls: type) -> bool:
    """Return whether a class has code that gets the JSON before its fields do, and so may read any key."""
    try:
        return _inspect(cls)[1]
    except NameError:
        return False
