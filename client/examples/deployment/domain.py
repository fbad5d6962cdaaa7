"""The domain of `service.py` in its first version, which knows only payments."""

from dataclasses import dataclass

from rewind.app import Codec


@dataclass
class Paid:
    """The customer has paid."""

    cents: int


ORDER_CODEC = Codec(Paid)
TABLE = "totals_1"


def writable() -> dict[str, type[Paid]]:
    """Return the events that requests may write, by their names in the URL."""
    return {"payments": Paid}


def amount(value: object) -> int:
    """Return the cents that an event adds to its order."""
    return value.cents if isinstance(value, Paid) else 0


def add_amount(total: int, value: object) -> int:
    """Return an order's total after an event."""
    return total + amount(value)
