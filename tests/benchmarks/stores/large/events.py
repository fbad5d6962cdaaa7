"""The events that `large_store.py` fills its stores with: random bytes, or the JSON of a shop's orders."""

import json
import os
from collections.abc import Iterator
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import msgpack

Appended = tuple[str, int, str, bytes, dict[str, str] | None]  # stream, version, type, data, metadata

HISTORY = 20  # the events of each stream
EVENT_BYTES = 1024
KINDS = {"random": 1170, "orders": 800}  # An event takes about so many bytes in an uncompressed store.
WORDS = "blue red black steel oak cotton large small desk lamp chair shirt cable kettle mug shelf towel pan bag case"
LATER_TYPES = {  # Each has its weight, and the fields that it adds to those of every event.
    "ItemAdded": (6, "line_id item total"),
    "ItemRemoved": (1, "line_id"),
    "CouponApplied": (1, "code discount total"),
    "PaymentAuthorized": (1, "payment_id provider_id card total"),
    "PaymentCaptured": (2, "payment_id total fee"),
    "ShipmentDispatched": (1, "shipment_id tracking_number shipping_address"),
    "ShipmentDelivered": (1, "shipment_id signed_by"),
    "RefundIssued": (1, "payment_id total fee"),
    "AddressChanged": (1, "shipping_address"),
}
_DRAWN = [(name, fields) for name, (weight, fields) in LATER_TYPES.items() for _ in range(weight)]


class Content(NamedTuple):
    """An event to store."""

    type: str
    data: bytes
    metadata: dict[str, str] | None = None


def stream_name(number: int, kind: str) -> str:
    """Return the name of a stream."""
    return f"order-{_uuid('order', number)}" if kind == "orders" else f"stream-{number}"


def content(number: int, version: int, kind: str) -> Content:
    """Return an event of a stream. An order has 150 to 600 bytes of JSON, and three UUIDs as metadata."""
    if kind == "random":
        return Content("Happened", os.urandom(EVENT_BYTES))
    random, customer = Random(number << 12 | version), _uuid("customer", number // 3)
    name, fields = ("OrderPlaced", "items shipping_address total") if version == 1 else random.choice(_DRAWN)
    time = datetime.fromtimestamp(1_790_000_000 + 86_400 * version + number + random.random(), UTC)
    data = {"order_id": _uuid("order", number), "customer_id": customer, "occurred_at": time.isoformat()}
    text = json.dumps(data | _drawn(random, fields), separators=(",", ":"))
    return Content(name, text.encode(), _drawn(random, "correlation_id causation_id") | {"user_id": customer})


def events_file(folder: Path, streams: int, kind: str) -> Path:
    """Return a file with the first event of every stream, then the second, and so on. All stores are filled from it."""
    file = folder / f"{streams}-{kind}.events"
    if not file.exists():
        names, unfinished = [stream_name(number, kind) for number in range(streams)], file.with_suffix(".unfinished")
        with unfinished.open("wb") as output:
            for version in range(1, HISTORY + 1):
                for number, name in enumerate(names):
                    output.write(msgpack.packb((name, version, *content(number, version, kind))))
        unfinished.rename(file)
    return file


def read_events(file: Path) -> Iterator[Appended]:
    """Yield the events of an `events_file`."""
    with file.open("rb") as opened:
        yield from msgpack.Unpacker(opened, use_list=False)


def _uuid(*parts: object) -> str:
    return str(UUID(bytes=blake2b(repr(parts).encode(), digest_size=16).digest(), version=4))


def _drawn(random: Random, fields: str) -> dict[str, Any]:
    drawn: dict[str, Any] = {}
    for field in fields.split():
        match field.rpartition("_")[2]:
            case "id":
                drawn[field] = str(UUID(int=random.getrandbits(128), version=4))
            case "total" | "fee" | "discount" | "price":
                drawn[field] = {"amount": random.randrange(199, 40_000), "currency": random.choice(("EUR", "GBP"))}
            case "item":
                drawn[field] = _drawn(random, "sku name price") | {"quantity": random.randint(1, 3)}
            case "items":
                drawn[field] = [_drawn(random, "item")["item"] for _ in range(random.randint(1, 2))]
            case "address":
                drawn[field] = _drawn(random, "name street city postal_code country")
            case "card":
                drawn[field] = _drawn(random, "brand number expires holder")
            case _:
                drawn[field] = " ".join(random.sample(WORDS.split(), 2))
    return drawn
