"""Events as classes: dataclasses, msgspec's structs and pydantic's models, to the store and back.

The store keeps a type and bytes. `Codec` is all that stands between these and your classes.

    pip install pydantic
    python client/examples/events_as_classes.py
"""

import argparse
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from uuid import uuid4

import msgspec
from pydantic import BaseModel

import rewind
from rewind import NO_STREAM, Event, NewEvent


class Codec:
    """Maps stored event types to classes. A class can be renamed; its stored type must never change."""

    def __init__(self, **classes: type[object]) -> None:
        self._classes = classes
        self._types = {cls: name for name, cls in classes.items()}

    def encode(self, value: object) -> NewEvent:
        """Return an object of one of the classes as an event with JSON in it."""
        name = self._types[type(value)]
        if isinstance(value, BaseModel):
            return NewEvent(name, value.model_dump_json(by_alias=True).encode())
        return NewEvent(name, msgspec.json.encode(value))

    def decode(self, event: Event) -> object:
        """Return the object in an event. Its fields are checked; one that is newer than the event needs a default."""
        cls = self._classes[event.type]
        if issubclass(cls, BaseModel):
            return cls.model_validate_json(event.data)
        return msgspec.json.decode(event.data, type=cls)


@dataclass(frozen=True)
class Placed:
    """A book was ordered."""

    book: str
    at: datetime


class Paid(BaseModel):
    """The money has come."""

    amount: Decimal


class Sent(msgspec.Struct, frozen=True):
    """The parcel has left."""

    parcel: int
    express: bool = False


ORDERS = Codec(OrderPlaced=Placed, OrderPaid=Paid, OrderSent=Sent)


def main() -> None:
    """Append an order's events and print what is read back."""
    parser = argparse.ArgumentParser(description="Store objects as events and read them back.")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    stream = f"order-{uuid4()}"
    happened = [Placed("Momo", datetime.now(UTC)), Paid(amount=Decimal("9.90")), Sent(parcel=17)]

    with rewind.connect(parser.parse_args().servers) as store:
        store.append(stream, map(ORDERS.encode, happened), expected=NO_STREAM)
        for event in store.read(stream):
            if not (event.is_tombstone or event.erased):  # Neither holds an object.
                print(event.type, repr(ORDERS.decode(event)))


if __name__ == "__main__":
    main()
