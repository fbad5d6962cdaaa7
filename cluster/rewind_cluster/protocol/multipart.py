"""Sending and receiving ZeroMQ's multipart messages without waiting, for nodes and clients.

The native implementations call the libzmq that pyzmq has loaded. They need no object for each frame and no exception
for an empty socket, and they keep the GIL. Where its functions cannot be found, they fall back to these.
"""

import os
import sys
from collections.abc import Sequence
from typing import Any

import zmq

from rewind_cluster.fast import NATIVE, native_fast_path

# Plain integers, because each operation on pyzmq's enums takes longer than a system call.
_NO_WAIT, _MORE_FOLLOWS, _READABLE = int(zmq.NOBLOCK), int(zmq.NOBLOCK | zmq.SNDMORE), int(zmq.POLLIN)
# The methods of `zmq.Socket` have options that are not used here, and take twice as long.
_send_frame = zmq.backend.Socket.send
_receive_frame: Any = zmq.backend.Socket.recv


def bind_libzmq(native: Any) -> bool:
    """Let a native module find libzmq's functions through pyzmq's extension, and return whether it has."""
    path = getattr(sys.modules[zmq.backend.Socket.__module__], "__file__", None)
    return path is not None and bool(native.bind_libzmq(os.fsencode(path)))


@native_fast_path()
def has_message(socket: zmq.Socket[bytes]) -> bool:
    """Return whether a message waits at a socket. If none does, its descriptor will signal the next."""
    return bool(zmq.zmq_poll([(socket, _READABLE)], 0))


@native_fast_path()
def receive_messages(
    socket: zmq.Socket[bytes], count_max: int, bytes_max: int, properties: tuple[bytes, ...]
) -> tuple[list[list[bytes]], bool]:
    """Return the messages that wait until a limit is reached, and whether the socket was found empty.

    The values of the `properties` of its connection follow each message's frames. A missing one is empty.
    """
    messages: list[list[bytes]] = []
    size = 0
    while len(messages) < count_max and size < bytes_max:
        try:
            frame = _receive_frame(socket, _NO_WAIT, False)
        except zmq.Again:
            return messages, True
        frames = [frame.bytes]
        while frame.more:  # `recv_multipart` asks the socket, which takes 50 % longer.
            frame = _receive_frame(socket, _NO_WAIT, False)
            frames.append(frame.bytes)
        size += sum(map(len, frames))
        messages.append(frames + [_property(frame, name) for name in properties] if properties else frames)
    return messages, False


def _property(frame: zmq.Frame, name: bytes) -> bytes:
    try:
        return str(frame.get(name.decode())).encode()
    except zmq.ZMQError:
        return b""
    except UnicodeDecodeError as error:
        return error.object


@native_fast_path()
def send_message(socket: zmq.Socket[bytes], frames: Sequence[bytes | zmq.Frame]) -> int:
    """Return 0 if the message was queued, EAGAIN if the queue is full, or EHOSTUNREACH if the peer is gone."""
    try:
        for frame in frames[:-1]:
            _send_frame(socket, frame, _MORE_FOLLOWS)
        _send_frame(socket, frames[-1], _NO_WAIT)
    except zmq.ZMQError as error:
        if error.errno in (zmq.EAGAIN, zmq.EHOSTUNREACH):
            return int(error.errno)
        raise
    return 0


if NATIVE is not None:
    bind_libzmq(NATIVE)
