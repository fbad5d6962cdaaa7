"""A process manager, or saga: it charges for a reserved order, and gives up after an hour.

A process with several steps needs no class of its own. It is a stream with commands and timers, between two reactors:
`inform` tells the process what has happened, and `carry_out` does what the process has decided. To compensate, let
further reactors release the stock at `GaveUp`, and pay back at `RefundRequested`.

Run it against an empty `rewind-node dev`. It writes `checkouts.db` into the current directory:

    REWIND_SERVERS=127.0.0.1:7070 python client/examples/process_manager.py
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import rewind
from rewind.app import Codec, Commands, Reactor, Timer, Timers


@dataclass
class Reserved:
    """The stock has set an item aside, which begins the process."""

    order: str


@dataclass
class ChargeRequested:
    """The process asks for the payment."""

    order: str


@dataclass
class Charged:
    """The payment has been made."""


@dataclass
class GaveUp:
    """The payment has not come in time."""


@dataclass
class RefundRequested:
    """The payment has come after the process gave up."""


Checkout = ChargeRequested | GaveUp | RefundRequested
STOCK, CHECKOUT, PAYMENT = Codec(Reserved), Codec(Checkout), Codec(Charged)


def last_step(_: str, event: object) -> str:
    """Return a stream's state, which is the name of its last event."""
    return type(event).__name__


def begin(step: str, order: str) -> list[Checkout | Timer]:
    """Ask for the payment, unless the process has begun already."""
    return [] if step else [ChargeRequested(order), Timer.after("late", timedelta(hours=1))]


def give_up(_step: str, _timer: Timer) -> list[Checkout]:
    """End the process without a payment."""
    return [GaveUp()]


def finish(step: str) -> list[Checkout | Timer]:
    """Accept the payment. It can come after the timer, for example if `carry_out` was down."""
    return [RefundRequested()] if step == "GaveUp" else [Timer.cancel("late")]


def inform(value: object, event: rewind.Event) -> dict[str, Callable[[str], list[Checkout | Timer]]]:
    """Pass reservations and payments to the process.

    This reactor reads two kinds of stream, so it can have no `prefix`. It checks `event.stream` instead, in case
    another part of the application uses the same stored name.
    """
    if isinstance(value, Reserved) and event.stream.startswith("stock-"):
        return {f"checkout-{value.order}": partial(begin, order=value.order)}
    if isinstance(value, Charged) and event.stream.startswith("payment-"):
        return {event.stream.replace("payment-", "checkout-"): finish}
    return {}


def carry_out(value: object, _: rewind.Event) -> dict[str, Callable[[str], list[Charged]]]:
    """Make the payment that the process has asked for."""
    if isinstance(value, ChargeRequested):
        return {f"payment-{value.order}": lambda step: [] if step else [Charged()]}
    return {}


def main() -> None:
    """Reserve an item, and print the events of its order's process."""
    inputs = (STOCK | CHECKOUT | PAYMENT).only(Reserved, Charged)  # It joins all codecs of the context.
    with rewind.connect() as store:
        checkouts = Commands(store, CHECKOUT, str, last_step)
        payments = Commands(store, PAYMENT, str, last_step)
        store.append("stock-pen", STOCK.encode(Reserved("order-1")))
        with (
            Reactor(checkouts, "inform", inputs, inform, after=None),
            Timers(checkouts, {"late": give_up}, "checkouts.db", prefix="checkout-"),
            Reactor(payments, "carry-out", CHECKOUT.only(ChargeRequested), carry_out, prefix="checkout-", after=None),
            store.subscribe_stream("checkout-order-1") as steps,
        ):
            print(*(next(steps).type for _ in range(3)))


if __name__ == "__main__":
    main()
