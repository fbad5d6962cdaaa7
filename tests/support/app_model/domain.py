"""The events and rules of the application, as plain values, which the model uses too.

Customers book on three *sources*. A reactor ships each sale, and an effect bills each gift, by commands on *targets*.
Each event's `n` is the length of the state that it was decided on, so a decision on a wrong state shows.
"""

import re
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

START = datetime(2020, 1, 1, tzinfo=UTC)
SOURCES = {"{a}account-x": 0, "{a}account-y": 1, "{a}account-z": 0}  # with the customer of each
SOURCE_PREFIX = "{a}account-"
BILLS = "bills"
SECRET = re.compile(r"secret\d_\d+_")  # a personal value, which begins with its customer, and occurs only once

SALES = "Booked", "Rushed", "Gifted"  # The later ones are subclasses of the first.
FIELDS = {
    "Booked": ("n", "customer", "cents", "full_name"),
    "Rushed": ("n", "customer", "cents", "full_name"),
    "Gifted": ("n", "customer", "cents", "full_name", "friend", "friend_name"),
    "Noted": ("n", "full_name"),  # It belongs to the customer whom its stream names.
    "Closed": ("n", "customer"),
    "Shipped": ("n", "customer", "full_name"),
}
OWNERS = {"full_name": "customer", "friend_name": "friend"}  # by personal field
TIMER_KINDS = "once", "again", "quiet"


class Value(NamedTuple):
    """An event's object. It has None in the fields that its kind lacks."""

    kind: str
    n: int | None = None
    customer: int | None = None
    cents: int | None = None
    full_name: str | None = None
    friend: int | None = None
    friend_name: str | None = None

    def __repr__(self):
        return f"{self.kind}({', '.join(repr(getattr(self, each)) for each in FIELDS.get(self.kind, ()))})"


class TimerChange(NamedTuple):
    """Sets a timer for a time or after a delay, or cancels it with None."""

    name: str
    when: datetime | timedelta | None


ERASED = Value("Erased")
KEEP = TimerChange("*", None)


class RefusedError(Exception):
    pass


def read_old(name, data):
    """Return the values in an event that earlier code has stored. `data` is its JSON, which may have lost keys."""
    own = {"n": data.get("n"), "customer": data.get("customer"), "full_name": data.get("who")}
    match name:
        case "Bought":
            return [Value("Rushed" if data["rush"] else "Booked", **own, cents=100 * data["euros"])]
        case "Given" if data.get("friend") is not None:
            return [Value("Gifted", **own, cents=1, friend=data["friend"], friend_name=data.get("whom"))]
        case "Given":
            return [Value("Booked", **own, cents=1)]
        case "Pair":
            return [Value("Booked", **own, cents=2), Value("Noted", data["n"], full_name=data.get("where"))]
        case "Moved":
            return [Value("Booked", data["n"], data["payer"], -5), Value("Booked", data["n"], data["payee"], 5)]
    return []


def ring(state, name, at):
    """Return a timer's decision. Its event copies a personal value from the state."""
    kind, customer = name.split(":")
    names = [each.full_name for each in state if (each.full_name or "").startswith(f"secret{customer}")]
    rung = Value("Booked", len(state), int(customer), int((at - START).total_seconds()), names[-1] if names else None)
    if kind == "once":
        return [rung, TimerChange(f"again:{customer}", None)]
    return [rung, TimerChange(name, at + timedelta(seconds=5003))] if kind == "again" else []


def target_of(options, source):
    return "shipments" if options.shares_target else f"shipments-{source[-1]}"


def is_shipped(sale):
    return bool(sale.cents % 3)


def ship(options, sale, state):
    """Return the reactor's decision, which copies a personal value, and may close the target or set a timer."""
    if not is_shipped(sale):
        return []
    if len(state) == 3 and options.begins_at_closing:
        return [Value("Closed", len(state), sale.customer)]
    if options.copies_without_owner and not options.shares_target:
        copy = Value("Noted", len(state), full_name=sale.full_name)
    elif sale.kind == "Gifted":
        copy = Value("Shipped", len(state), sale.friend, full_name=sale.friend_name)
    else:
        copy = Value("Shipped", len(state), sale.customer, full_name=sale.full_name)
    # A reactor that runs in the background would count the delay from any of several times.
    if sale.cents == 2 and not options.runs_workers:
        return [copy, TimerChange(f"once:{sale.customer}", timedelta(seconds=1009 + 13 * len(state)))]
    return [copy]


def bill(options, gift, state):
    """Return the decision of the effect's command, which may close the target if that leaves the commands their IDs."""
    if len(state) == 2 and options.begins_at_closing and not options.has_short_ids:
        return [Value("Closed", len(state), gift.customer)]
    return [Value("Shipped", len(state), gift.customer, full_name=gift.full_name)]
