"""Conversions: the way from the result of a function in `old` or `repair` to the classes of a codec's union.

A function may return an object of the union, an object of an older class that another function converts further, or a
list or tuple of those. A stored event that gives several objects is *split*, and the objects are its *parts*.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from types import NoneType
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

from rewind.app.base.interrupts import ignoring_errors
from rewind.app.codec.fields import field_names, union_members
from rewind.errors import InvalidArgument

Function = Callable[[Any], object]


class Parts(tuple[Any, ...]):  # noqa: SLOT001 - a tuple can have no slot for `places`
    """The objects of a split event, in order.

    `places` has each object's indexes in the lists that have led to it, as in "1" or "0.2". The keys of reactors and
    effects include it, so it must never change. Zeros at its end are left out. So the first part has the key of an
    unsplit event, and splitting a part again changes the key of no other part.
    """

    places: tuple[str, ...]

    @classmethod
    def of(cls, placed: Iterable[tuple[str, object]]) -> Parts:
        """Return the parts for pairs of a place and an object."""
        by_place = dict(placed)
        parts = cls(by_place.values())
        parts.places = tuple(by_place)
        return parts


class Unconverted(NamedTuple):
    """The result of a conversion that has not led into the union."""

    reason: str


class Conversions:
    """The conversions of one `Codec(...)`. `classes` are its union's, and `steps` has each older class's function."""

    def __init__(self, classes: Iterable[type], steps: Mapping[Any, Any]) -> None:
        self.classes = dict.fromkeys(classes)
        self.steps: Mapping[type, Function] = steps
        for cls, function in steps.items():
            if field_names(cls) is None or cls in self.classes:
                raise InvalidArgument(f"the key {cls!r} of `old` must be a stored name, or a class outside the union")
            if isinstance(function, type) or not callable(function):
                raise InvalidArgument(f"`old` must give {cls.__name__} a function that converts its objects")
        for cls in steps:
            self._follow([cls], ())  # This refuses the cycles that annotations show.

    def finish(self, result: Any) -> Any:
        """Return a function's result as an object of the union, as `Parts`, or as `Unconverted`."""
        if type(result) in self.classes or result is None:
            return result
        placed = list(self._convert(result, (), ()))
        if problem := next((value for _, value in placed if type(value) is Unconverted), None):
            return problem
        return placed[0][1] if len(placed) == 1 else Parts.of(placed)

    def _convert(self, value: Any, place: tuple[int, ...], passed: tuple[type, ...]) -> Iterator[tuple[str, object]]:
        cls = type(value)
        if cls in self.classes:
            while place and not place[-1]:
                place = place[:-1]
            yield ".".join(map(str, place)), value
        elif cls in (list, tuple):
            for index, item in enumerate(value):
                yield from self._convert(item, (*place, index), passed)
        elif cls in passed:
            yield "", Unconverted(f"is not read, because {_cycle(passed, cls)}")
        elif cls in self.steps:
            yield from self._convert(self.steps[cls](value), place, (*passed, cls))
        else:
            yield "", Unconverted(foreign_result(value))

    def results_of(self, how: Function | None, *, may_skip: bool = False) -> list[type]:
        """Return the classes of the union that a class or function may give: all, unless annotations name them."""
        if how is None:
            return []
        classes = [how] if isinstance(how, type) else _annotated_results(how)
        found = self._follow([cls for cls in classes if not (may_skip and cls is NoneType)], ())
        return list(dict.fromkeys(found) if all(cls in self.classes for cls in found) else self.classes)

    def subclasses_from(self, how: Function | None) -> set[type]:
        """Return the classes of the union that a function may give because they derive from its annotated results."""
        first = self.steps.get(how) if isinstance(how, type) else how
        found: set[type] = set()
        waiting = [first] if first else []
        while waiting:
            annotated = set(_annotated_results(waiting.pop()))
            new = {cls for cls in (*self.classes, *self.steps) if not annotated.isdisjoint(cls.__mro__)} - found
            found |= new
            waiting += [self.steps[cls] for cls in new if cls in self.steps]
        return found & self.classes.keys()

    def _follow(self, classes: Collection[Any], passed: tuple[type, ...]) -> list[Any]:
        """Replace each older class by the annotated results of its conversion."""
        found = []
        for cls in classes:
            if cls in passed:
                raise InvalidArgument(_cycle(passed, cls))
            found += self._follow(_annotated_results(self.steps[cls]), (*passed, cls)) if cls in self.steps else [cls]
        return found


def foreign_result(value: object) -> str:
    """Return why a function's result is refused."""
    return f"was converted to {type(value).__name__}, which is not in the codec's union"


def parts_in(value: Any) -> Sequence[Any]:
    """Return the parts of a split event, or else the one value."""
    return value if type(value) is Parts else (value,)


def part_with(value: Any, field: str) -> Any:
    """Return the part of a split event that has a field, if possible with a value. Return any other value itself."""
    if type(value) is not Parts:
        return value
    having = [part for part in value if hasattr(part, field)]
    return min(having, key=lambda part: getattr(part, field) is None, default=value)


def _annotated_results(function: Function) -> list[Any]:
    with ignoring_errors():  # An annotation can be any expression.
        return [cls if isinstance(cls, type) else object for cls in _items(get_type_hints(function)["return"])]
    return [object]


def _items(annotation: object) -> Iterator[object]:
    # Projections have stored filters that follow from this, so reading more of an annotation would force a rebuild.
    for member in union_members(annotation, fills_aliases=False):
        if get_origin(member) in (list, tuple, Sequence) and get_args(member):
            yield from (item for each in get_args(member) if each is not ... for item in _items(each))
        else:
            yield member


def _cycle(passed: tuple[type, ...], cls: type) -> str:
    path = " to ".join(each.__name__ for each in (*passed[passed.index(cls) :], cls))
    return f"`old` converts in a cycle, from {path}: let each function return a newer class"
