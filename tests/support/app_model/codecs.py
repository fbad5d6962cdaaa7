"""The application's codec, with a drawn way to read each type that earlier code has stored."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import reduce
from operator import or_

from app_model.domain import FIELDS, OWNERS, SALES, Value, read_old
from rewind import Event, NewEvent
from rewind.app import Codec, Erased

# "Sold" is an earlier name of `Booked`, "Booked" needs its `repair`, and "Junk" is skipped. Functions convert the rest.
OLD_TYPES = "Sold", "Booked", "Junk", "Bought", "Given", "Pair", "Moved"
OLD_PERSONAL = {
    "Bought": {"who": "customer"},
    "Given": {"who": "customer", "whom": "friend"},
    "Pair": {"who": "customer", "where": "customer"},
    "Moved": {},
}
TAGGED_KEYS = "customer", "friend", "payer", "payee"


@dataclass
class OlderBought:
    n: int
    customer: int
    euros: int
    rush: bool
    who: str | None = None


class Codecs:
    """`whole` has all classes. `reader` is the workers' codec."""

    def __init__(self, random, options, classes):
        self._options, self._classes = options, classes
        self._plain = Codec(classes.by_kind["Booked"])
        self._is_subclass_apart = options.is_joined and options.has_subclass_apart
        apart = ["Closed", "Shipped", *["Rushed"] * self._is_subclass_apart] if options.is_joined else []
        self.whole = self._codec([each for each in FIELDS if each not in apart], self._draw_conversions(random))
        if apart:
            self.whole |= self._codec(apart)
        self.reader = self.only(SALES) if options.is_narrowed else self.whole

    def only(self, kinds):
        return self.whole.only(self._union(kinds, *[Erased] * self._options.accepts_erased))

    def _union(self, kinds, *others):
        return reduce(or_, [*map(self._classes.by_kind.get, kinds), *others])

    def _codec(self, kinds, old=None):
        classes, options = self._classes, self._options
        metadata = {"$metadata.correlation_id": "customer"} if options.has_personal_metadata else {}
        personal = {
            classes.by_kind[kind]: {classes.path(kind, name): OWNERS[name] for name in FIELDS[kind] if name in OWNERS}
            | metadata
            for kind in kinds
            if kind != "Rushed"  # It inherits.
        }
        return Codec(
            self._union(kinds, *[Erased] * options.accepts_erased),
            tags={name: "customer" for kind in kinds for name in FIELDS[kind] if name in OWNERS.values()},
            old=old,
            personal=personal | (OLD_PERSONAL if old else {}),
            repair=old and {classes.by_kind["Booked"]: self._repair},
        )

    def _repair(self, data):
        repaired = json.dumps({key: int(each) if type(each) is float else each for key, each in data.items()})
        return self._plain.decode(Event("s", 1, "Booked", repaired.encode(), 0, 0, 0, b"", None))

    def _draw_conversions(self, random):
        varies = self._options.converts_to_subclasses
        results = {
            "Bought": ["Booked", *["Rushed"] * (varies and not self._is_subclass_apart)],
            "Given": ["Gifted", *["Booked"] * varies],
            "Pair": ["Booked", "Noted"],
            "Moved": ["Booked"],
        }
        old = {"Sold": self._classes.by_kind["Booked"], "Junk": None}
        for name, kinds in results.items():
            has_class = name == "Bought" and random.random() < 0.3
            function = self._draw_function(random, name, kinds, has_class)
            old |= {name: OlderBought, OlderBought: function} if has_class else {name: function}
        return old

    def _draw_function(self, random, name, kinds, has_class):
        is_split, collection = name in ("Pair", "Moved"), random.choice([list, tuple])

        def convert(old):
            parts = collection(map(self._classes.build, read_old(name, asdict(old) if has_class else old)))
            return parts if is_split else parts[0]

        bases = dict.fromkeys(SALES[0] if each in SALES else each for each in kinds)
        if named := random.choice([kinds, bases, None]):
            union = self._union(named)
            split = random.choice([Sequence[union], list[union] if collection is list else tuple[union, ...]])
            convert.__annotations__ = {"return": split if is_split else union}
        return convert

    def draw_old_event(self, random, customer, new_secret):
        """Return an event as earlier code has stored it, its values, and its correlation."""
        name, other, who = random.choice(OLD_TYPES), customer + 1, new_secret(customer)
        is_usual = not self._options.converts_to_subclasses or random.random() < 0.5
        own = {"n": 0, "customer": customer, "who": who}
        data = {
            "Junk": {},
            "Bought": own | {"euros": 1, "rush": not is_usual and not self._is_subclass_apart},
            "Given": own | ({"friend": other, "whom": new_secret(other)} if is_usual else {}),
            "Pair": own | {"where": new_secret(customer)},
            "Moved": {"n": 0, "payer": customer, "payee": other},
        }.get(name, own)
        values, text = read_old(name, data), json.dumps(data).encode()
        if name in ("Sold", "Booked"):
            values = [Value("Booked", 0, customer, 4711, who)]
            text = self._plain.encode(self._classes.build(values[0])).data
            text = text.replace(b":4711", b":4711.5") if name == "Booked" else text
        correlation = new_secret(customer) if "customer" in data else None
        tags = [f"customer:{data[each]}" for each in TAGGED_KEYS if each in data]
        metadata = correlation and {"correlation_id": correlation}
        return NewEvent(name, text, metadata=metadata, tags=tags), values, correlation
