"""The comparison of an object with its copy that was read back, or with the parsed JSON that it was read from.

Encoders change values without an error: infinity becomes null, a secret becomes asterisks, a subclass becomes its
base, and a member of a union becomes another. `==` misses some of that, because classes may define it as they like. It
also reports mere changes of form, which lose nothing: a tuple becomes a list, or an object in `Any` a dict.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping
from collections.abc import Set as AbstractSet
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec

from rewind.app.codec.fields import Field, is_model, stored_fields
from rewind.app.codec.id_types import is_id_type, plain_id

Rivals = tuple[type, ...]

# Values of exactly these classes hold no other objects, so `==` proves that they are the same.
ATOMS = frozenset({str, int, float, bool, type(None), bytes, Decimal, UUID, datetime, date, time, timedelta})
_NUMBERS = (int, float, Decimal)
_PARSED = (*_NUMBERS, UUID, date, time, timedelta)
_SEQUENCES = (list, tuple, deque, AbstractSet)
_RESOLUTION = timedelta(microseconds=1)  # Of a time with more digits, msgspec rounds what pydantic cuts off.


class Comparison:
    """One comparison. `absent` collects the records' fields for which the JSON has no value."""

    __slots__ = ("absent",)

    def __init__(self) -> None:
        self.absent: list[tuple[Any, Field]] = []

    def changed_fields(self, record: Any, copy: Any) -> list[str]:
        """Return the fields of a record that have another value or class in its copy."""
        cls = type(record)
        is_json = type(copy) is not cls and stored_fields(type(copy)) is None
        if is_json and not isinstance(copy := _by_key(record, copy), dict):
            return []  # The class has a serializer of its own.
        changed = []
        for field in stored_fields(cls) or ():
            name, key, _, rivals = field
            if is_json and key not in copy:
                self.absent.append((record, field))
                continue
            value = getattr(record, name, None)
            other = copy[key] if is_json else getattr(copy, name, None)
            if not ((type(value) in ATOMS and value == other) or self.is_same(value, other, () if is_json else rivals)):
                changed.append(name)
        if extra := getattr(record, "__pydantic_extra__", None):
            others = copy if is_json else copy.__pydantic_extra__ or {}
            if not self.is_same(extra, {key: others[key] for key in extra if key in others}):
                # The names of extra fields are data, so they must not appear in a message.
                changed.append("model_extra")
        return changed

    def is_same(self, value: Any, copy: Any, rivals: Rivals = ()) -> bool:
        """Return whether a copy has a value's content and declared classes. For `rivals`, see `Field`."""
        if value is copy:
            return True
        is_record, is_copy_record = stored_fields(type(value)) is not None, stored_fields(type(copy)) is not None
        if is_record and is_copy_record and not isinstance(value, Enum):
            return _is_same_class(value, copy) and not self.changed_fields(value, copy)
        if isinstance(value, Enum) or isinstance(copy, Enum):
            is_other_member = isinstance(value, Enum) and isinstance(copy, Enum)
            return not is_other_member and self.is_same(_plain(value), _plain(copy))
        if is_record or is_copy_record:
            if isinstance(value if is_record else copy, rivals):
                return False
            return self._is_kept(value, copy) if is_record else self._is_held(value, copy)
        is_kept = True
        # Only the plain value of an ID is stored, so its class and its attributes must come back by themselves.
        if is_id_type(type(value)) and is_id_type(type(copy)):
            own = getattr(copy, "__dict__", {})
            is_kept = type(value) is type(copy) and all(self.is_same(getattr(value, k, None), own[k]) for k in own)
        return is_kept and self._is_same_plain(_plain(value), _plain(copy), rivals)

    def _is_same_plain(self, value: Any, copy: Any, rivals: Rivals) -> bool:
        if isinstance(value, Mapping) and isinstance(copy, Mapping):
            return len(value) == len(copy) and self._is_same_mapping(value, copy, rivals)
        if isinstance(value, _SEQUENCES) and isinstance(copy, _SEQUENCES):
            if hasattr(value, "_fields") and getattr(copy, "_fields", value._fields) != value._fields:
                return False  # Another named tuple would give the values other names.
            if ATOMS.issuperset(map(type, value)) and value == copy:
                return True
            if isinstance(value, AbstractSet) or isinstance(copy, AbstractSet):
                return self._is_same_set(value, copy, rivals)
            return len(value) == len(copy) and self._are_same(value, copy, rivals)
        return _is_same_scalar(value, copy)

    def _are_same(self, values: Collection[Any], copies: Collection[Any], rivals: Rivals) -> bool:
        classes = {*map(type, values), *map(type, copies)}
        fields = stored_fields(cls := classes.pop()) if len(classes) == 1 else None
        if not fields or (is_model(cls) and any(each.model_extra for each in values)):
            return all(self.is_same(value, copy, rivals) for value, copy in zip(values, copies, strict=True))
        # Records of one class are compared field by field, because `==` on lists is much faster than a call for each.
        return all(
            self._is_same_plain(_column(values, field.name), _column(copies, field.name), field.rivals)
            for field in fields
        )

    def _is_same_mapping(self, value: Mapping[Any, Any], copy: Mapping[Any, Any], rivals: Rivals) -> bool:
        if ATOMS.issuperset(map(type, value)) and value.keys() == copy.keys():
            return self._is_same_plain(list(value.values()), [copy[key] for key in value], rivals)
        # JSON has made texts of the keys, and has kept their order.
        keys = [(key, other) for key, other in zip(value, copy, strict=True) if key is not None]
        has_same_keys = all(self.is_same(*pair, rivals) for pair in keys)
        return has_same_keys and self._are_same(value.values(), copy.values(), rivals)

    def _is_same_set(self, values: Collection[Any], copies: Collection[Any], rivals: Rivals) -> bool:
        """Compare a set with a set or a list. A list, whether it was given or stored, may repeat items."""
        if not _has_all(values, copies, lambda value, copy: self.is_same(value, copy, rivals)):
            return False
        if len(values) == len(copies) or not isinstance(values, AbstractSet):
            return True
        is_list = not isinstance(copies, AbstractSet)
        return is_list and _has_all(copies, values, lambda copy, value: self.is_same(value, copy, rivals))

    def _is_kept(self, record: Any, parsed: Any) -> bool:
        """Return whether JSON has the values of a record."""
        return (parsed is not None or hasattr(record, "root")) and not self.changed_fields(record, parsed)

    def _is_held(self, given: Any, record: Any) -> bool:
        """Return whether a record has the values of the dict that was given in its place."""
        if not isinstance(given, Mapping):
            return given is not None
        values = {field.key: getattr(record, field.name, None) for field in stored_fields(type(record)) or ()}
        values |= getattr(record, "__pydantic_extra__", None) or {}
        if (config := getattr(record, "__struct_config__", None)) and config.tag_field:
            values[config.tag_field] = config.tag
        return all(key in values and self.is_same(value, values[key]) for key, value in given.items())


class _RoundTrip(Comparison):
    """The comparison of a new event with its copy, in which a model in `Any` has become JSON."""

    __slots__ = ()

    def _is_kept(self, record: Any, parsed: Any) -> bool:
        if not is_model(cls := type(record)):
            return super()._is_kept(record, parsed)
        known = len(self.absent)
        is_kept = super()._is_kept(record, parsed)
        # The JSON lacks the fields of a subclass that stood in for its declared base.
        lacks_field = any(field.name in getattr(each, "model_fields_set", ()) for each, field in self.absent[known:])
        del self.absent[known:]
        if is_kept and not lacks_field:
            return True
        # A model with serializers of its own decides what its JSON is.
        decorators = cls.__pydantic_decorators__
        annotated = (type(each).__name__ for info in cls.model_fields.values() for each in info.metadata)
        has_annotated = not {"PlainSerializer", "WrapSerializer"}.isdisjoint(annotated)
        return bool(decorators.model_serializers or decorators.field_serializers or has_annotated)


def lost_field(record: Any, copy: Any) -> str | None:
    """Return the first field of a record that its copy has with another value or class."""
    try:
        changed = _RoundTrip().changed_fields(record, copy)
    except RecursionError:  # `==` can compare objects that are nested four times as deeply.
        names = [field.name for field in stored_fields(type(record)) or ()]
        changed = [name for name in names if getattr(record, name, None) != getattr(copy, name, None)]
    return changed[0] if changed else None


def _has_all(items: Collection[Any], others: Collection[Any], is_same: Callable[[Any, Any], bool]) -> bool:
    """Return whether each item is among the others. Both are sorted, so the search mostly ends at the next one."""
    candidates = deque(sorted(others, key=repr))
    for item in sorted(items, key=repr):
        for _ in range(len(candidates)):
            if is_same(item, candidates[0]):
                break
            candidates.rotate(-1)
        else:
            return False
    return True


def _is_same_class(record: Any, copy: Any) -> bool:
    """Return whether two records have one class. pydantic makes `Box[int]` a subclass, but it is still a `Box`."""
    if type(record) is type(copy):
        return True
    one, other = (
        getattr(each, "__pydantic_generic_metadata__", {}).get("origin") or type(each) for each in (record, copy)
    )
    return one is other


def _column(records: Collection[Any], name: str) -> list[Any]:
    return [getattr(record, name, None) for record in records]


def _plain(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    return value.get_secret_value() if hasattr(value, "get_secret_value") else plain_id(value)


def _by_key(record: Any, parsed: Any) -> Any:
    """Return a record's JSON as a dict, also for the classes that are stored in another form."""
    if getattr(record, "__pydantic_root_model__", False):
        return {"root": parsed}
    if isinstance(record, msgspec.Struct) and isinstance(parsed, list):
        values = parsed if record.__struct_config__.tag is None else parsed[1:]
        return dict(zip(record.__struct_encode_fields__, values, strict=False))
    return parsed


def _is_same_scalar(value: Any, copy: Any) -> bool:
    """Return False if two values are known to differ. Those of unrelated classes count as forms of one value."""
    if value is None or copy is None:
        return value is copy
    if isinstance(copy, str) and isinstance(value, _PARSED):
        try:
            copy = msgspec.convert(copy, Decimal if isinstance(value, _NUMBERS) else type(value))
        except msgspec.ValidationError, TypeError:
            return True
    if isinstance(value, _NUMBERS) and isinstance(copy, _NUMBERS):
        return _is_same_number(value, copy)
    if isinstance(value, date) and isinstance(copy, date):
        return _is_same_time(value, copy)
    is_related = isinstance(value, type(copy)) or isinstance(copy, type(value))
    if not is_related or not any("__eq__" in vars(cls) for cls in type(value).__mro__[:-1]):
        return True
    return (value == copy) is not False or repr(value) == repr(copy)


def _is_same_number(value: float | Decimal, copy: float | Decimal) -> bool:
    if value == copy or (isinstance(value, float) and isinstance(copy, Decimal) and value == float(copy)):
        return True
    if isinstance(value, bool) or isinstance(copy, bool):
        return False
    one, other = Decimal(str(value)), Decimal(str(copy))  # `Decimal("0.1")` is not equal to the float 0.1.
    return one == other or (one.is_nan() and other.is_nan())


def _is_same_time(value: date, copy: date) -> bool:
    if not isinstance(value, datetime):
        return value.toordinal() == copy.toordinal()
    if not isinstance(copy, datetime) or (value.utcoffset() is None) != (copy.utcoffset() is None):
        return False
    return abs(value - copy) <= _RESOLUTION  # With `==`, a time in a zone's repeated hour differs from its copy.
