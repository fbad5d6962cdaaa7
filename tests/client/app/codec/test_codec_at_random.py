"""The codec on generated classes: it accepts exactly the objects that come back with their values and classes."""

import dataclasses
import math
import operator
from collections import Counter
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial, reduce
from random import Random
from typing import NamedTuple
from uuid import UUID

import msgspec
import pydantic
from app_examples.id_types import Key, Name, Number
from long_runs import scaled

from rewind import Event, InvalidArgument
from rewind.app import Codec

SEEDS = scaled(60)
Side = Enum("Side", {"LEFT": "left", "RIGHT": "right"})
Hand = Enum("Hand", {"LEFT": "left", "RIGHT": "right"})
MOMENT = datetime(2027, 3, 1, 9, tzinfo=UTC)
SCALARS = {
    int: [0, -7, 2**62],
    float: [0.1, 1e300, -2.5, 4.0, math.inf, math.nan],
    str: ["", "é\n😀", "7"],
    bool: [True, False],
    Decimal: [Decimal("9.90"), Decimal("0.1000000000000000000001")],
    UUID: [UUID(int=1), UUID(int=2**100)],
    datetime: [MOMENT, MOMENT.replace(microsecond=5, tzinfo=None)],
    date: [MOMENT.date()],
    timedelta: [timedelta(days=400, microseconds=1)],
    Side: list(Side),
}
ID_TYPES = {Name: [Name(""), Name("7")], Number: [Number(0), Number(-7)], Key: [Key(int=1), Key(int=2**100)]}
PLAIN = {Name: str.__str__, Number: int, Key: lambda key: UUID(int=key.int)}


class Declared(NamedTuple):
    """An annotation, and a function that makes a value for it."""

    annotation: object
    make: object


def unchanged(value):
    return value


class Generator:
    """Classes that are read by pydantic, or else by msgspec."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.is_pydantic = seed % 2
        self.is_array_like = seed % 10 == 0  # A union cannot mix both forms.
        self.scalars = SCALARS if self.is_pydantic else SCALARS | ID_TYPES
        self.count = 0

    def declared(self, depth):
        random = self.random
        kind = random.choice(
            ["scalar", "record", "record", "list", "dict", "optional", "union", "set"][: 1 + 7 * bool(depth)]
        )
        if kind in ("scalar", "set"):
            cls = random.choice([each for each in self.scalars if kind == "scalar" or each is not float])
            make = partial(random.choice, self.scalars[cls])
            return (
                Declared(cls, make)
                if kind == "scalar"
                else Declared(frozenset[cls], lambda: frozenset([make(), make()]))
            )
        if kind == "record":
            return self.record(self.fields(depth - 1))
        if kind == "union":
            return self.union(depth - 1)
        inner, make = self.declared(depth - 1)
        if kind == "list":
            return Declared(list[inner], lambda: [make() for _ in range(random.randrange(3))])
        if kind == "dict":
            key = random.choice([each for each in self.scalars if each in (int, str, UUID, *ID_TYPES)])
            keys = self.scalars[key]
            return Declared(dict[key, inner], lambda: {each: make() for each in keys[: random.randrange(3)]})
        return Declared(inner | None, lambda: random.choice([make(), None]))

    def union(self, depth):
        """Return a union of records that often have the same fields. msgspec needs tagged structs for that."""
        fields = self.fields(depth)
        members = [self.record(self.random.choice([fields, self.fields(depth)]), in_union=True) for _ in range(2)]
        if self.is_pydantic and self.random.random() < 0.2:
            members = [Declared(cls, partial(self.random.choice, list(cls))) for cls in (Side, Hand)]
        return Declared(
            reduce(operator.or_, [each.annotation for each in members]), lambda: self.random.choice(members).make()
        )

    def fields(self, depth):
        return {name: self.declared(depth) for name in "abc"[: self.random.randint(1, 3)]}

    def record(self, fields, *, in_union=False, is_event=False):
        random = self.random
        self.count += 1
        name = f"Record{self.count}"
        defaults = {each: fields[each].make() for each in list(fields)[random.randint(0, len(fields)) :]}
        if not (in_union or (is_event and self.is_pydantic)) and random.random() < 0.4:
            cls = self.dataclass(name, fields, defaults)
        else:
            cls = self.model(name, fields, defaults) if self.is_pydantic else self.struct(name, fields, defaults)
        subclass = type(cls)(f"Sub{name}", (cls,), {"__module__": __name__})

        def make():
            given = {
                each: field.make() for each, field in fields.items() if each not in defaults or random.random() < 0.6
            }
            return (subclass if not is_event and random.random() < 0.05 else cls)(**given)

        return Declared(cls, make)

    def methods(self):
        """Return an `==` that says nothing, for some classes."""
        return self.random.choice([{}, {}, {"__eq__": lambda *_: True}, {"__eq__": lambda *_: False}])

    def dataclass(self, name, fields, defaults):
        made = {
            each: [dataclasses.field(default_factory=partial(unchanged, value))] for each, value in defaults.items()
        }
        specs = [(each, field.annotation, *made.get(each, ())) for each, field in fields.items()]
        hook = self.random.choice([{}, {"__post_init__": lambda _: None}])
        return dataclasses.make_dataclass(name, specs, namespace=self.methods() | hook, eq=False)

    def struct(self, name, fields, defaults):
        made = {each: [msgspec.field(default_factory=partial(unchanged, value))] for each, value in defaults.items()}
        specs = [(each, field.annotation, *made.get(each, ())) for each, field in fields.items()]
        rename = self.random.choice([None, "upper"])
        return msgspec.defstruct(
            name, specs, namespace=self.methods(), tag=True, rename=rename, array_like=self.is_array_like
        )

    def model(self, name, fields, defaults):
        namespace = {
            each: pydantic.Field(default_factory=lambda value=value: value) for each, value in defaults.items()
        }
        namespace |= {
            "__annotations__": {each: field.annotation for each, field in fields.items()},
            "__module__": __name__,
        }
        if self.random.random() < 0.3:
            namespace["check"] = pydantic.field_validator("a")(unchanged)
        if self.random.random() < 0.3:
            namespace["model_config"] = {"alias_generator": str.upper, "populate_by_name": True}
        return type(pydantic.BaseModel)(name, (pydantic.BaseModel,), namespace | self.methods())


def described(value):
    """Return a text with all values and classes in an object."""
    cls = type(value)
    names = getattr(cls, "__dataclass_fields__", None) or getattr(cls, "__struct_fields__", None)
    if names := names or getattr(cls, "model_fields", None):
        return f"{cls.__name__}({[described(getattr(value, name)) for name in names]})"
    if cls is dict:
        return f"dict({[(described(key), described(item)) for key, item in value.items()]})"
    if cls in (list, frozenset):
        return f"{cls.__name__}({(list if cls is list else sorted)(map(described, value))})"
    return f"{cls.__name__}({PLAIN.get(cls, unchanged)(value)})"


def through_the_library(value):
    """Return the JSON that msgspec or pydantic makes of an object, and whether it gives the same object again."""
    cls = type(value)
    if isinstance(value, pydantic.BaseModel):
        data, decode = value.model_dump_json(by_alias=True, round_trip=True).encode(), cls.model_validate_json
    else:
        data = msgspec.json.encode(value, enc_hook=lambda each: PLAIN[type(each)](each))
        decode = partial(msgspec.json.decode, type=cls, dec_hook=lambda kind, stored: kind(stored))
    try:
        return data, described(decode(data)) == described(value)
    except ValueError:
        return data, False


def encoded(codec, value):
    try:
        return codec.encode(value).data
    except InvalidArgument:
        return None


def test_an_object_is_accepted_if_and_only_if_it_comes_back_the_same(caplog):
    outcomes = Counter()
    for seed in range(SEEDS):
        generator = Generator(seed)
        cls, make = generator.record(generator.fields(2), is_event=True)
        codec, omitting = Codec(cls), Codec(cls, omit_unset=True)
        for value in (make() for _ in range(8)):
            before = described(value)
            expected, is_same = through_the_library(value)

            data, short = encoded(codec, value), encoded(omitting, value)

            assert data == (expected if is_same else None), (seed, before)
            for each in filter(None, (data, short, data and b" " + data)):  # Another spelling is compared in full.
                read = codec.decode(Event("s", 1, cls.__name__, each, 0, 0, 0, b"", None))
                assert described(read) == described(value) == before, seed
            assert not caplog.messages, seed
            outcomes["accepted" if data else "refused"] += 1
            outcomes["shorter"] += bool(data and short and len(short) < len(data))

    assert min(outcomes.values()) > SEEDS / 4, outcomes
