"""A mailer: a welcome letter for every customer, written by as many of these programs as you like.

The programs run one effect worker, so they share the customers, and the others take over when one is killed. Delivery
is at least once, so an event can arrive twice. The letter is named after the event's key, and is not written again.

While letters cannot be written, events are retried. An invalid address would fail each time, so it is recorded as an
event instead. Run several:

    python client/examples/mailer.py outbox &
    python client/examples/mailer.py outbox --register 100

Customers from before the first mailer's start get no letter.
"""

import argparse
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import rewind
from rewind.app import Codec, Commands, Effects, Erased

CONTEXT = "shop"


@dataclass
class CustomerRegistered:
    """A new customer."""

    address: str


@dataclass
class AddressRefused:
    """The customer can get no letters."""


CODEC = Codec(CustomerRegistered | AddressRefused | Erased)


def register(store: rewind.Store, count: int) -> None:
    """Register customers; every tenth gives a bad address."""
    for number in range(count):
        address = f"customer{number}@example.org" if (number + 1) % 10 else "nowhere"
        store.append(f"customer-{number}", CODEC.encode(CustomerRegistered(address)))
    print(f"{count} customers registered", flush=True)


def mailer(store: rewind.Store, outbox: Path) -> Effects:
    """Return the worker that writes the letters, several at a time."""
    customers = Commands(store, CODEC, int, lambda count, _: count + 1)

    def welcome(value: object, event: rewind.Event, key: str) -> None:
        if not isinstance(value, CustomerRegistered):  # A forgotten customer comes as `Erased`, and gets no letter.
            return
        if "@" in value.address:
            write(outbox / f"{key}.txt", f"To: {value.address}\nSubject: Welcome\n\nYou are {event.stream}.\n")
        else:
            customers.execute(event.stream, lambda _: [AddressRefused()], id=key)

    return Effects(
        store, "mailer", CODEC.only(CustomerRegistered, Erased), welcome, prefix="customer-", after=rewind.NOW
    )


def write(path: Path, letter: str) -> None:
    """Write a letter, whole or not at all, and only once."""
    if not path.exists():
        draft = path.with_suffix(f".{os.getpid()}")
        draft.write_text(letter)
        draft.rename(path)


def main(arguments: list[str] | None = None) -> None:
    """Register customers, or write to them until interrupted."""
    parser = argparse.ArgumentParser(description="Write a welcome letter to every customer.")
    parser.add_argument("outbox", nargs="?", type=Path, help="the directory for the letters; it is made if need be")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--register", type=int, default=0, metavar="N", help="register N customers")
    options = parser.parse_args(arguments)
    if options.outbox is None and not options.register:
        parser.error("name a directory for the letters, or --register customers")

    with rewind.connect(options.servers) as store:
        store.create_context(CONTEXT)
    with rewind.connect(options.servers, context=CONTEXT) as store:
        if options.outbox is None:
            register(store, options.register)
            return
        options.outbox.mkdir(parents=True, exist_ok=True)
        worker = mailer(store, options.outbox)
        for number in signal.SIGINT, signal.SIGTERM:
            signal.signal(number, lambda _number, _frame: worker.stop())  # The letters in progress are finished.
        with worker:
            register(store, options.register)
            while worker.is_running:
                time.sleep(0.1)
    print("interrupted; run it again to go on")


if __name__ == "__main__":
    main()
