"""Calls of a store that are made in threads of their own, because they are to wait."""

import threading
from collections.abc import Callable

import rewind

CallInThread = tuple[threading.Thread, list[object]]  # and what the call gave or raised, once it has ended


def in_a_thread(call: Callable[[], object]) -> CallInThread:
    """Make a call in a thread, which does not keep the tests from ending."""
    ends: list[object] = []

    def run() -> None:
        try:
            ends.append(call())
        except rewind.RewindError as error:
            ends.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread, ends


def submit_with_callback(store: rewind.Store, stream: str, callback: Callable[[object], None]) -> None:
    """Have the store's own thread call back after an append: a future that is done already would call in this one."""
    is_added = threading.Event()
    store._engine.tell(lambda _: is_added.wait())
    store.submit(stream, rewind.NewEvent("T", b"")).add_done_callback(callback)
    is_added.set()
