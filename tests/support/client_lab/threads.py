"""Helpers that run blocking store calls in threads of their own."""

import threading
from collections.abc import Callable

import rewind

CallInThread = tuple[threading.Thread, list[object]]  # the list receives the call's result or error


def in_a_thread(call: Callable[[], object]) -> CallInThread:
    """Make a call in a daemon thread."""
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
    """Submit an append whose callback runs in the store's thread; a finished future would run it in this one."""
    is_added = threading.Event()
    store._engine.run_in_core(lambda _: is_added.wait())
    store.submit(stream, rewind.NewEvent("T", b"")).add_done_callback(callback)
    is_added.set()
