"""A thread that waits for a blocking store: backpressure, replies, and interruption by signals."""

import gc
import signal
import threading
import weakref
from typing import Any

import pytest
from client_lab.threads import in_a_thread, submit_with_callback
from waiting import until

import rewind
from rewind import NewEvent
from rewind.engine.pending_calls import InFlightLimit
from rewind_cluster.protocol.client_messages import CLIENT_CODEC, AppendBatch

EVENT = NewEvent("T", b"")
WAIT_MAX_S = 20


def pause_leader(server: Any, store: rewind.Store) -> Any:
    leader = server.cluster.leading(store.partition_of("s"))
    leader.paused = True
    return leader


def resume(server: Any, leader: Any) -> None:
    server.do(lambda: [(leader, *answer) for answer in leader.resume(0)])


def test_a_thread_blocked_by_backpressure_continues_when_appends_complete(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.engine.pending_calls.APPENDS_MAX", 1)
    with rewind.connect(server.addresses) as store:
        store.append("s", EVENT)
        leader = pause_leader(server, store)
        store.submit("s", EVENT)
        thread, ends = in_a_thread(lambda: store.append("s", EVENT, timeout=600).version)
        until(lambda: store._engine._capacity_changed._waiters)  # type: ignore[attr-defined]

        resume(server, leader)
        thread.join(WAIT_MAX_S)

        assert ends == [3]


def test_a_signal_breaks_off_the_wait_for_an_append_and_not_the_append(server: Any) -> None:
    with rewind.connect(server.addresses) as store:
        store.append("s", EVENT)
        leader = pause_leader(server, store)

        def interrupt() -> None:
            until(lambda: any(isinstance(CLIENT_CODEC.decode(frames[0]), AppendBatch) for _, frames in leader.held))
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

        in_a_thread(interrupt)
        with pytest.raises(KeyboardInterrupt):
            store.append("s", EVENT)
        resume(server, leader)

        assert store.append("s", EVENT).version == 3


@pytest.mark.timeout(WAIT_MAX_S)  # else it waits for ever
def test_a_signal_handler_appends_while_its_thread_begins_an_append(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    with rewind.connect(server.addresses) as store:
        enter = InFlightLimit.enter
        versions: list[int] = []

        def interrupted(room: InFlightLimit, append: Any) -> bool:
            monkeypatch.setattr(InFlightLimit, "enter", enter)
            signal.raise_signal(signal.SIGUSR1)
            return enter(room, append)

        monkeypatch.setattr(InFlightLimit, "enter", interrupted)
        before = signal.signal(signal.SIGUSR1, lambda *_: versions.append(store.append("s", EVENT).version))
        try:
            versions.append(store.append("s", EVENT).version)
        finally:
            signal.signal(signal.SIGUSR1, before)

        assert versions == [1, 2]


@pytest.mark.timeout(WAIT_MAX_S)  # else it waits for ever
def test_a_signal_handler_reads_while_backpressure_blocks_its_thread(
    server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rewind.engine.pending_calls.APPENDS_MAX", 1)
    with rewind.connect(server.addresses) as store:
        store.append("s", EVENT)
        leader = pause_leader(server, store)
        store.submit("s", EVENT)
        enter = InFlightLimit.enter
        versions: list[int] = []

        def interrupted(room: InFlightLimit, append: Any) -> bool:
            if store._engine._blocked_count and not versions:  # type: ignore[attr-defined] # the lock is held
                resume(server, leader)
                signal.raise_signal(signal.SIGUSR1)
            return enter(room, append)

        monkeypatch.setattr(InFlightLimit, "enter", interrupted)
        before = signal.signal(signal.SIGUSR1, lambda *_: versions.append(store.version("s")))
        try:
            versions.append(store.append("s", EVENT).version)
        finally:
            signal.signal(signal.SIGUSR1, before)

        assert versions == [2, 3]


def test_a_future_completed_from_outside_is_harmless(server: Any) -> None:
    with rewind.connect(server.addresses) as store:
        store.append("s", EVENT)
        leader = pause_leader(server, store)
        store.submit("s", EVENT).set_exception(TimeoutError())  # as a supervisor might
        resume(server, leader)

        assert store.append("s", EVENT).version == 3


def test_an_append_that_a_callback_must_not_wait_for_is_not_written(server: Any) -> None:
    with rewind.connect(server.addresses) as store:
        reported: list[object] = []

        def callback(_: object) -> None:
            try:
                reported.append(store.append("s", EVENT))
            except rewind.InvalidArgument as error:
                reported.append(type(error))

        submit_with_callback(store, "other", callback)
        until(lambda: reported)

        assert reported == [rewind.InvalidArgument]
        assert store.version("s") == 0


def test_the_error_of_an_append_is_freed_once_unreferenced(server: Any) -> None:
    gc.disable()  # which would clean up after us
    try:
        with rewind.connect(server.addresses) as store:
            try:
                store.append("s", EVENT, expected=7)
            except rewind.WrongExpectedVersion as error:
                seen = weakref.ref(error)
            store.version("s")  # the engine's thread has let go of the append by now

            assert seen() is None
    finally:
        gc.enable()
