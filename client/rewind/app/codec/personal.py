"""Personal fields: where a codec's events store them, and whose they are.

A field's *owner* is a tagged field, such as `customer`. Its tag, `customer:7`, stands for the person. Applications name
fields by their attributes, and the store by their keys in the JSON, so this module translates.
"""

import inspect
from collections.abc import Collection, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import takewhile
from types import NoneType
from typing import Any, get_args, get_origin, get_type_hints

from rewind.app.codec.fields import field_names, is_model, stored_fields, union_members
from rewind.arguments import with_client_errors
from rewind.errors import InvalidArgument
from rewind_cluster.deletion.fields import TAGS_PREFIX, check_fields, is_in_data

Personal = Mapping[Any, Mapping[str, str]]  # For a class or a stored name, the owner of each personal field.


class PersonalFields:
    """The personal fields of one codec. `owners` has, for each stored name, the owner of each stored field.

    `readers` has the class, function or None that reads each stored name, and `results` the classes that it may give.
    """

    def __init__(
        self,
        personal: object,
        readers: Mapping[str, object],
        results: Mapping[str, list[type]],
        tags: Mapping[str, str],
    ) -> None:
        if not isinstance(personal, Mapping) or not all(isinstance(each, Mapping) for each in personal.values()):
            raise InvalidArgument('`personal` must give each field its owner, as in {Placed: {"name": "customer"}}')
        self.owners: dict[str, dict[str, str]] = {}
        self._tags = tags
        self._classes = {each for each in readers.values() if isinstance(each, type)}
        self._converted = [name for name, each in readers.items() if each and not isinstance(each, type)]
        if unknown := [key for key in personal if key not in readers and key not in self._classes]:
            raise InvalidArgument(f"`personal` names {unknown[0]!r}, which is no class and no stored name of the codec")
        for name, reader in readers.items():
            if name in self._converted and name not in personal and any(cls in personal for cls in results[name]):
                raise InvalidArgument(
                    f"the stored {name!r} may have other fields than its class: list its personal ones in `personal`, "
                    f"or add {name!r}: {{}} if it has none"
                )
            cls = reader if isinstance(reader, type) else None
            if owners := self._stored(cls, personal.get(cls, {}), personal.get(name, {})):
                if name in self._converted and len(results[name]) == 1:  # Its tags are those of its class.
                    current = self._stored(results[name][0], personal.get(results[name][0], {}), {})
                    owners = {field: current[field] for field in current if field.startswith(TAGS_PREFIX)} | owners
                with_client_errors(check_fields)(owners)
                self.owners[name] = owners
        self.labels = {owner: tags[owner] for owners in self.owners.values() for owner in owners.values()}
        if any(TAGS_PREFIX + label in owners for label in self.labels.values() for owners in self.owners.values()):
            raise InvalidArgument("an owner's tag cannot be personal: name persons by an ID that may stay")
        # The stored names whose events may name a person. Nothing is known about the fields of a skipped one.
        self.naming = {
            name: own
            for name, classes in results.items()
            if (own := [each for each in self.labels if not classes or any(_has(cls, each) for cls in classes)])
        }

    def _stored(self, cls: type | None, by_attribute: Mapping[str, str], by_key: Mapping[str, str]) -> dict[str, str]:
        """Return the stored fields of one stored name. A field's tag is among them, because it repeats the value."""
        aliased = {field: by_key[key] for field in self._tags if cls for key in _keys(cls, field) if key in by_key}
        declared, found = {**by_key, **aliased, **by_attribute}, dict(by_key)
        for field, owner in declared.items():
            with_client_errors(check_fields)([field])
            if owner not in [*self._tags]:  # A wrong one may be unhashable.
                raise InvalidArgument(f"the owner of {field!r} must be a field in `tags`, not {owner!r}")
            if cls and field in by_attribute:
                found |= dict.fromkeys(_checked_paths(cls, field) if is_in_data(field) else [field], owner)
            if label := self._tags.get(field):
                sharing = [each for each in field_names(cls) or declared if self._tags.get(each) == label]
                if any(declared.get(each) != owner for each in sharing):
                    raise InvalidArgument(f"erasing {field!r} would erase other fields' tags: give it its own label")
                found[TAGS_PREFIX + label] = owner
        return found

    def paths_of(self, field: str) -> set[str]:
        """Return the paths under which any class stores a field."""
        return {path for cls in self._classes for path in _stored_paths(cls, field)} or {field}

    def may_change(self, erased: Collection[str], field: str) -> bool:
        """Return whether the erasure of stored fields may have changed an attribute of any class."""
        if is_in_data(field) and any(map(self._may_be_converted, filter(is_in_data, erased))):
            return True
        return any(overlap(erased, path) for path in self.paths_of(field))

    def _may_be_converted(self, stored: str) -> bool:
        """Return whether a function in `old` may have read a stored field, and put it into any attribute."""
        names = [name for name, owners in self.owners.items() if stored in owners]
        return any(name in names or not names for name in self._converted)


def overlap(paths: Collection[str], path: str) -> bool:
    """Return whether a path is one of some paths, or lies above or below one."""
    return any(f"{path}.".startswith(f"{each}.") or each.startswith(f"{path}.") for each in paths)


def _has(cls: type, field: str) -> bool:
    return field in (field_names(cls) or ())


def _checked_paths(cls: type, field: str) -> list[str]:
    if not (paths := sorted(set(_stored_paths(cls, field)))):
        raise InvalidArgument(f"`personal` names {field!r}, which is no field that {cls.__name__} stores under a key")
    parameters = inspect.signature(cls).parameters
    parameter = next((parameters[name] for name in (field, *paths) if name in parameters), None)
    if parameter and parameter.default is parameter.empty:
        raise InvalidArgument(f"the personal field {field} of {cls.__name__} needs a default, such as None")
    return paths


def _stored_paths(annotation: Any, path: str, outer: tuple[object, ...] = ()) -> Iterator[str]:
    """Yield the paths in the JSON of an annotated value for a path of attributes."""
    if annotation in outer:  # An alias may contain itself.
        return
    name, _, rest = path.partition(".")
    for member in union_members(annotation):
        cls = get_origin(member) or member
        if cls in (NoneType, ..., str, bytes, int, float, bool):
            continue
        if getattr(cls, "__pydantic_root_model__", False):  # It stores its only field without a key.
            yield from _stored_paths(_annotation(cls, "root"), path.removeprefix("root."), (*outer, annotation))
        elif isinstance(cls, type) and issubclass(cls, Sequence | AbstractSet) and not hasattr(cls, "_fields"):
            for item in get_args(member) or [Any]:
                yield from _stored_paths(item, path, (*outer, annotation))
        elif isinstance(cls, type) and (stored_fields(cls) is not None or issubclass(cls, tuple)):
            inner = [f".{each}" for each in _stored_paths(_annotation(cls, name), rest)] if rest else [""]
            yield from (key + each for key in _keys(cls, name) for each in inner)
        elif isinstance(cls, type) and issubclass(cls, Mapping) and get_args(member) and rest:
            yield from (f"{name}.{each}" for each in _stored_paths(get_args(member)[-1], rest))
        else:
            yield path


def _annotation(cls: Any, name: str) -> Any:
    with suppress(Exception):  # An annotation can be any expression.
        return cls.model_fields[name].annotation if is_model(cls) else get_type_hints(cls)[name]
    return Any


def _keys(cls: Any, name: str) -> set[str]:
    """Return the key under which a record writes a field, and those from which pydantic also reads it."""
    written = {field.name: field.key for field in stored_fields(cls) or ()}
    if name not in written or getattr(getattr(cls, "__struct_config__", None), "array_like", False):
        return set()
    read = set()
    if is_model(cls):
        alias = cls.model_fields[name].validation_alias or name
        for choice in (name, *getattr(alias, "choices", [alias])):
            read.add(".".join(takewhile(lambda part: isinstance(part, str), getattr(choice, "path", [choice]))))
    return {written[name]} | read.difference(written.values())
