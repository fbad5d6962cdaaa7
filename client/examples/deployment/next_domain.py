"""The second version of `domain.py`, with a new event type and a new read model. Deploy it in place of that file.

It reads refunds at once, but writes them only when the file `refunds.on` exists, which stands for your feature flag.
Create that file after the last old process has stopped. A consistency token from either version works with both.
"""

from dataclasses import dataclass
from pathlib import Path

from rewind.app import Codec


@dataclass
class Paid:
    """The customer has paid."""

    cents: int


@dataclass
class Refunded:
    """The customer has got money back."""

    cents: int


ORDER_CODEC = Codec(Paid | Refunded)
TABLE = "totals_2"


def writable() -> dict[str, type[Paid | Refunded]]:
    """Return the events that requests may write, by their names in the URL."""
    return {"payments": Paid, "refunds": Refunded} if Path("refunds.on").exists() else {"payments": Paid}


def amount(value: object) -> int:
    """Return the cents that an event adds to its order."""
    return -value.cents if isinstance(value, Refunded) else value.cents if isinstance(value, Paid) else 0


def add_amount(total: int, value: object) -> int:
    """Return an order's total after an event."""
    return total + amount(value)
