"""The check of the arguments of `Codec(...)`, and their translation into the settings of each stored name."""

import inspect
from collections.abc import Callable, Collection, Mapping
from typing import Any

from rewind.app.codec.converting import Conversions
from rewind.app.codec.decoders import decoder_for
from rewind.app.codec.deletions import Erased, Tombstone
from rewind.app.codec.deriving import Definition, Entry
from rewind.app.codec.errors import foreign_class
from rewind.app.codec.fields import field_names
from rewind.app.codec.personal import Personal, PersonalFields
from rewind.arguments import check_flag, check_type
from rewind.errors import InvalidArgument


def define(
    members: Collection[Any],
    names: Mapping[type, str],
    old: Mapping[Any, Any],
    tags: Mapping[str, str],
    *,
    omit_unset: bool,
    personal: Personal,
    repair: object,
) -> Definition:
    """Return the definition for the `members` of a union and the other arguments, or raise `InvalidArgument`."""
    fields = {cls: _field_names(cls) for cls in members if cls not in (Erased, Tombstone)}
    conversions = Conversions(fields, {key: how for key, how in old.items() if isinstance(key, type)})
    old = {key: how for key, how in old.items() if not isinstance(key, type)}
    written = [names.get(cls, cls.__name__) for cls in fields]
    types = tuple(map(check_type, (*written, *old)))
    for name in types:
        if types.count(name) > 1 or name.startswith("$"):
            raise InvalidArgument(f"the stored name {name!r} is used twice or begins with $: change it in `names`")
    for cls in (*names, *(how for how in old.values() if isinstance(how, type) and how not in conversions.steps)):
        if cls not in fields:
            raise foreign_class(cls)
    if unknown := set(tags).difference(*fields.values()):
        raise InvalidArgument(f"`tags` names fields that no class of the union has: {sorted(unknown)}")
    check_flag("omit_unset", omit_unset)
    hows: dict[str, Any] = {**dict(zip(written, fields, strict=True)), **old}
    repairs = _repairs_by_name({} if repair is None else repair, hows)
    entries = {
        name: Entry(
            how=how,
            labels=None if name in old else {field: tags[field] for field in fields[how] if field in tags},
            omit_unset=omit_unset and name not in old,
            repair=repairs.get(name),
            conversions=conversions,
            decoder=decoder_for(how, conversions),
        )
        for name, how in hows.items()
    }
    # For `personal`, a name that is read as an older class is one that a function converts.
    readers = {name: conversions.steps.get(how, how) if isinstance(how, type) else how for name, how in hows.items()}
    results = {name: [cls for cls in fields if cls in entry.possible_results] for name, entry in entries.items()}
    repaired = {name: [cls for cls in fields if cls in entries[name].possible_repairs] for name in repairs}
    personal_fields = PersonalFields(personal, readers, results, repaired, tags)
    return Definition(entries, personal_fields, frozenset(fields), frozenset(types if Erased in members else ()))


def _repairs_by_name(repair: object, hows: Mapping[str, object]) -> dict[str, Callable[[Any], object]]:
    if not isinstance(repair, Mapping) or not all(
        callable(each) and not inspect.iscoroutinefunction(each) for each in repair.values()
    ):
        raise InvalidArgument("`repair` must give plain functions, as in {Paid: fix}")
    classes = {name: how for name, how in hows.items() if isinstance(how, type)}
    if unknown := [key for key in repair if hows.get(key) is None and key not in classes.values()]:
        raise InvalidArgument(f"`repair` names {unknown[0]!r}, which is no class or stored name that is read")
    by_class = {name: repair[cls] for name, cls in classes.items() if cls in repair}
    return by_class | {name: repair[name] for name in hows if name in repair}


def _field_names(cls: object) -> list[str]:
    if (names := field_names(cls)) is not None:
        return names
    raise InvalidArgument(f"{cls!r} is no dataclass, msgspec struct or pydantic model: give a union of those, A | B")
