"""The lifetime of a client: its connections stay open while it, or a reader or consumer of it, is referenced.

The connections belong to an *engine*, which runs the client core and its sockets on a thread or on an event loop.

A client from `connect` owns its connections, and closes them with a `ResourceWarning` when it is collected. A client
from `with_context` borrows them, and closing it waits for its own appends and ends its own subscriptions and groups.

A client belongs to the process that has connected it: its thread and its sockets do not survive a fork. So each call
compares `os.getpid()` with the ID of that process, and raises `fork_error` if they differ. Caching the current ID would
be wrong under servers that fork in C, such as uWSGI, because Python's at-fork hooks do not run there.
"""

import threading
import warnings
import weakref
from abc import ABC, abstractmethod
from os import getpid
from typing import Any

from rewind.errors import Closed

NOT_PICKLED = "a client cannot be pickled or sent to another process: call rewind.connect in the worker"


class OwnedEngine(ABC):
    """The engine of a client, which belongs to the process that has made it."""

    def __init__(self) -> None:
        self._pid = getpid()
        self._closed_reason = ""  # empty while the engine accepts calls

    @property
    def is_ours(self) -> bool:
        """Whether the client belongs to this process."""
        return self._pid == getpid()

    @property
    def is_open(self) -> bool:
        """Whether the client takes calls in this process."""
        return not self._closed_reason and self.is_ours

    @abstractmethod
    def forget(self) -> None:
        """Close once no write is in flight, without waiting for that. Called when an unclosed client is collected."""


class Ownership[E: OwnedEngine]:
    """One client's reference to an engine. `lender`: the `Ownership` of the client that it borrows the engine from.

    A lender may itself be a borrower, so `owner` is the `Ownership` of the client that came from `connect`. For that
    client, both `lender` and `owner` are None.
    """

    def __init__(self, engine: E, name: str, lender: Ownership[E] | None) -> None:
        self.engine = engine
        self.owner: Ownership[E] | None = None if lender is None else lender.owner or lender
        self.consumers: weakref.WeakSet[Any] = weakref.WeakSet()  # subscriptions and groups, if the engine is borrowed
        self.submitted: set[Any] = set()  # futures of appends in flight, if the engine is borrowed
        if lender is None:
            weakref.finalize(self, _close_unclosed, engine, name).atexit = False

    def track(self, future: Any) -> None:
        """Keep the future of an append until it is done, so that `close` of a borrowing client can wait for it."""
        self.submitted.add(future)
        future.add_done_callback(self.submitted.discard)

    def share[T](self, holder: T) -> T:
        """Make a reader keep the connections open for as long as it lives, and return it."""
        vars(holder)["_ownership"] = self
        return holder

    def adopt[T](self, consumer: T) -> T:
        """Like `share`, for a subscription or group. A client that borrows its engine also tracks it, to close it."""
        if self.owner is not None:
            self.consumers.add(consumer)
        return self.share(consumer)


def fork_error(owner: int) -> Closed:
    """Return the error for using a client after a fork. `owner`: the ID of the process that connected it."""
    return Closed(f"this client belongs to process {owner}, which forked this one; connect again after a fork")


def rest_if_copied(owner: int) -> None:
    """Never return if this thread began in the process `owner`, and another thread has forked this process from it.

    Under gevent a thread is a greenlet, which a fork copies. The copy must not go on with its parent's work. Nor may it
    end, because it would close its parent's connections, and `threading` would print a `KeyError`.
    """
    if owner != getpid() and threading.current_thread() is not threading.main_thread():
        threading.Event().wait()


def _close_unclosed(engine: OwnedEngine, name: str) -> None:
    if engine.is_open:
        engine.forget()
        warnings.warn(f"unclosed {name}: use `with`, or call close()", ResourceWarning, stacklevel=3)
