"""Messages on real sockets, through the native functions and through their Python references."""

import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import zmq

from rewind_cluster.fast import PAIRS, Pair
from rewind_cluster.protocol.multipart import bind_libzmq

NAMES = ("has_message", "receive_messages", "send_message")
ALL = sys.maxsize


@pytest.fixture(params=["native", "python"])
def io(request: pytest.FixtureRequest, native: ModuleType) -> SimpleNamespace:
    assert bind_libzmq(native)
    pairs = {name: PAIRS[name] for name in NAMES}
    is_native = request.param == "native"
    return SimpleNamespace(
        **{name: pair.replacement(native) if is_native else pair.reference for name, pair in pairs.items()}
    )


@pytest.fixture
def open_socket() -> Iterator[Callable[[int], zmq.Socket]]:
    context, sockets = zmq.Context(), []

    def open_one(kind: int) -> zmq.Socket:
        sockets.append(context.socket(kind))
        return sockets[-1]

    yield open_one
    context.destroy(0)


@pytest.fixture
def ends(open_socket) -> tuple[zmq.Socket, zmq.Socket]:
    """Return a pair of sockets in which a sent message has arrived at once."""
    sender, receiver = open_socket(zmq.PAIR), open_socket(zmq.PAIR)
    sender.sndhwm = receiver.rcvhwm = 4
    receiver.bind("inproc://pair")
    sender.connect("inproc://pair")
    return sender, receiver


@pytest.mark.parametrize(
    "large", [b"x" * 300, b"x" * 1_000_000, zmq.Frame(b"x" * 300)], ids=["small", "large", "frame"]
)
def test_messages_arrive_whole_and_in_order(io, ends, large) -> None:
    sender, receiver = ends
    assert not io.has_message(receiver)

    assert [io.send_message(sender, frames) for frames in ([b"a\0b", b"", large], (b"",))] == [0, 0]

    assert io.has_message(receiver)
    assert io.receive_messages(receiver, ALL, ALL, ()) == ([[b"a\0b", b"", bytes(large)], [b""]], True)
    assert io.receive_messages(receiver, ALL, ALL, ()) == ([], True)


@pytest.mark.parametrize(("count_max", "bytes_max"), [(2, ALL), (ALL, 5), (ALL, 8)])
def test_a_limit_ends_receiving_between_messages(io, ends, count_max: int, bytes_max: int) -> None:
    sender, receiver = ends
    messages = [[b"12", b"3%d" % number] for number in range(3)]
    for frames in messages:
        io.send_message(sender, frames)

    assert io.receive_messages(receiver, count_max, bytes_max, ()) == (messages[:2], False)
    assert io.receive_messages(receiver, count_max, bytes_max, ()) == (messages[2:], True)


def test_a_full_queue_takes_no_part_of_a_message(io, ends) -> None:
    sender, receiver = ends

    codes = [io.send_message(sender, [b"head", b"body"]) for _ in range(20)]

    assert codes[-1] == zmq.EAGAIN
    assert io.receive_messages(receiver, ALL, ALL, ()) == ([[b"head", b"body"]] * codes.count(0), True)


def test_a_peer_that_is_gone_is_reported(io, open_socket) -> None:
    router = open_socket(zmq.ROUTER)
    router.router_mandatory = True

    assert io.send_message(router, [b"nobody", b"body"]) == zmq.EHOSTUNREACH


def test_the_properties_of_a_connection_follow_the_frames(io, open_socket) -> None:
    router, dealer = open_socket(zmq.ROUTER), open_socket(zmq.DEALER)
    dealer.metadata = b"X-Odd:\xff"
    dealer.connect(f"tcp://127.0.0.1:{router.bind_to_random_port('tcp://127.0.0.1')}")
    io.send_message(dealer, [b"body"])
    assert router.poll(30_000)

    ((_, *frames),), _ = io.receive_messages(router, ALL, ALL, (b"Peer-Address", b"User-Id", b"X-Odd"))

    assert frames == [b"body", b"127.0.0.1", b"", b"\xff"]


def test_a_closed_socket_is_an_error(io, ends) -> None:
    socket, _ = ends
    socket.close()

    for call in (lambda: io.send_message(socket, [b""]), lambda: io.receive_messages(socket, ALL, ALL, ())):
        with pytest.raises(zmq.ZMQError, match=r"not a socket|non-socket"):
            call()


def test_usual_calls_do_not_fall_back(native: ModuleType, ends) -> None:
    assert bind_libzmq(native)
    has_message, receive, send = (Pair(PAIRS[name].reference, (None,)).replacement(native) for name in NAMES)
    sender, receiver = ends

    assert send(sender, [b"head", b"body"]) == 0
    assert has_message(receiver)
    assert receive(receiver, ALL, ALL, ()) == ([[b"head", b"body"]], True)


@pytest.mark.parametrize("library", [b"/no/such/library.so", b"libm.so.6"])
def test_without_the_functions_of_libzmq_pyzmq_is_used(native: ModuleType, ends, library: bytes) -> None:
    has_message, receive, send = (PAIRS[name].replacement(native) for name in NAMES)
    sender, receiver = ends
    try:
        assert not native.bind_libzmq(library)

        assert send(sender, [b"body"]) == 0
        assert has_message(receiver)
        assert receive(receiver, ALL, ALL, ()) == ([[b"body"]], True)
    finally:
        bind_libzmq(native)


def run_with(native: ModuleType, program: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run a program in which `native` is that module."""
    start = f"""
import importlib.util, os, signal, sys, zmq
from rewind_cluster.protocol.multipart import bind_libzmq
spec = importlib.util.spec_from_file_location({native.__name__!r}, {native.__file__!r})
spec.loader.exec_module(native := importlib.util.module_from_spec(spec))
"""
    command = [sys.executable, "-c", start + program]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, timeout=60, check=True)


@pytest.mark.slow
def test_nothing_is_bound_if_pyzmq_may_call_another_libzmq(native: ModuleType, tmp_path: Path) -> None:
    other = tmp_path / "other.so"
    source = "int zmq_send(void) { return -1; }"
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", other]
    subprocess.run(command, input=source, text=True, check=True)

    assert run_with(native, "print(bind_libzmq(native))").stdout == "True\n"
    assert run_with(native, "print(bind_libzmq(native))", LD_PRELOAD=str(other)).stdout == "False\n"


@pytest.mark.slow
def test_a_signal_ends_the_retries_on_a_socket_that_a_forked_child_has_inherited(native: ModuleType) -> None:
    program = """
bind_libzmq(native)
socket = zmq.Context().socket(zmq.DEALER)
if not os.fork():
    signal.signal(signal.SIGALRM, lambda *_: os._exit(7))
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    signal.setitimer(signal.ITIMER_VIRTUAL, 5)  # This kills a child that ignores the other signal.
    native.receive_messages(None, socket, 1, 1, ())
    os._exit(0)
print(os.waitstatus_to_exitcode(os.wait()[1]))
"""

    assert run_with(native, program).stdout == "7\n"
