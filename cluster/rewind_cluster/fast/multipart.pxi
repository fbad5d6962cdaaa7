# Native fast paths on ZeroMQ sockets, for `rewind_cluster.protocol.multipart`.
#
# The only pointers are libzmq's: a socket's handle, which is read anew for each call and is null once the socket is
# closed, and a received frame, which is copied at once. No Python code runs while a handle is in use.

from cpython.exc cimport PyErr_CheckSignals
from libc.errno cimport EAGAIN, EHOSTUNREACH, EINTR, errno
from libc.stdint cimport uintptr_t

cdef enum:  # The constants and the size of a frame are part of libzmq's ABI.
    ZMQ_DONTWAIT = 1
    ZMQ_SNDMORE = 2
    ZMQ_POLLIN = 1
    ZMQ_EVENTS = 15

cdef struct ZmqFrame:  # `zmq_msg_t`
    uint64_t opaque[8]

ctypedef int (*FrameCall)(ZmqFrame *) noexcept
ctypedef size_t (*SizeCall)(ZmqFrame *) noexcept
ctypedef const char *(*DataCall)(ZmqFrame *) noexcept
ctypedef const char *(*PropertyCall)(ZmqFrame *, const char *) noexcept
ctypedef int (*ReceiveCall)(ZmqFrame *, uintptr_t, int) noexcept
ctypedef int (*SendCall)(uintptr_t, const char *, size_t, int) noexcept
ctypedef int (*OptionCall)(uintptr_t, int, int *, size_t *) noexcept

cdef FrameCall zmq_msg_init, zmq_msg_close, zmq_msg_more
cdef SizeCall zmq_msg_size
cdef DataCall zmq_msg_data
cdef PropertyCall zmq_msg_gets
cdef ReceiveCall zmq_msg_recv
cdef SendCall zmq_send
cdef OptionCall zmq_getsockopt
cdef object zmq_socket_class = None, zmq_error_class, underlying  # The first is set once all functions are found.

# A larger frame is sent by pyzmq, which lets other threads run while it copies.
cdef Py_ssize_t SENT_BYTES_MAX = 256 * 1024


cdef void *find(library, str name) except? NULL:
    """Return the address of a function in a library of `ctypes`, or null."""
    from ctypes import c_void_p, cast

    return <void *><uintptr_t>(cast(getattr(library, name, None), c_void_p).value or 0)


def bind_libzmq(bytes extension):
    """Find libzmq's functions through the file of pyzmq's loaded extension, and return whether all are there."""
    global zmq_msg_init, zmq_msg_close, zmq_msg_more, zmq_msg_size, zmq_msg_data, zmq_msg_gets, zmq_msg_recv
    global zmq_send, zmq_getsockopt, zmq_socket_class, zmq_error_class, underlying
    import os
    import zmq

    zmq_socket_class = None
    try:
        from ctypes import CDLL  # A call of `dlopen` from here would tie a wheel to glibc 2.34.

        library, program = CDLL(os.fsdecode(extension)), CDLL(None)  # A lookup also searches what a library needs.
    except (ImportError, OSError):
        return False
    zmq_msg_init, zmq_msg_close = <FrameCall>find(library, "zmq_msg_init"), <FrameCall>find(library, "zmq_msg_close")
    zmq_msg_more, zmq_msg_size = <FrameCall>find(library, "zmq_msg_more"), <SizeCall>find(library, "zmq_msg_size")
    zmq_msg_data, zmq_msg_gets = <DataCall>find(library, "zmq_msg_data"), <PropertyCall>find(library, "zmq_msg_gets")
    zmq_msg_recv, zmq_send = <ReceiveCall>find(library, "zmq_msg_recv"), <SendCall>find(library, "zmq_send")
    zmq_getsockopt = <OptionCall>find(library, "zmq_getsockopt")
    if not (zmq_msg_init and zmq_msg_close and zmq_msg_more and zmq_msg_size and zmq_msg_data and zmq_msg_gets):
        return False
    if not (zmq_msg_recv and zmq_send and zmq_getsockopt):
        return False
    # If the program has another libzmq in its global scope, pyzmq may be calling that one.
    if find(program, "zmq_send") not in (NULL, <void *>zmq_send):
        return False
    zmq_error_class, underlying = zmq.ZMQError, zmq.backend.Socket.underlying.__get__
    zmq_socket_class = zmq.Socket
    return True


cdef inline uintptr_t handle_of(socket) except? 0:
    """Return a socket's handle, or 0 if it is closed or must be left to pyzmq."""
    return underlying(socket) if type(socket) is zmq_socket_class else 0


def has_message(reference, socket):
    cdef uintptr_t handle = handle_of(socket)
    cdef int events = 0
    cdef size_t size = sizeof(events)
    if not handle or zmq_getsockopt(handle, ZMQ_EVENTS, &events, &size) < 0:
        return reference(socket)
    return events & ZMQ_POLLIN != 0


def receive_messages(reference, socket, Py_ssize_t count_max, Py_ssize_t bytes_max, tuple properties):
    cdef ZmqFrame frame
    cdef const char *value
    cdef uintptr_t handle
    cdef Py_ssize_t size = 0
    cdef int failure
    cdef list messages = [], frames = []
    if not handle_of(socket):
        return reference(socket, count_max, bytes_max, properties)
    zmq_msg_init(&frame)
    try:
        while len(messages) < count_max and (frames or size < bytes_max):
            handle = handle_of(socket)  # A new list can start the garbage collector, and a finalizer may close sockets.
            if zmq_msg_recv(&frame, handle, ZMQ_DONTWAIT) < 0:
                failure = errno
                if failure == EINTR:
                    if not frames:
                        PyErr_CheckSignals()  # In a forked child, an inherited socket is interrupted for ever.
                    continue
                if failure == EAGAIN:
                    return messages, True
                raise zmq_error_class(failure)
            size += zmq_msg_size(&frame)
            frames.append(zmq_msg_data(&frame)[: zmq_msg_size(&frame)])
            if not zmq_msg_more(&frame):
                for name in properties:
                    value = zmq_msg_gets(&frame, <bytes?>name)
                    frames.append(b"" if value == NULL else <bytes>value)
                messages.append(frames)
                frames = []
    finally:
        zmq_msg_close(&frame)
    return messages, False


def send_message(reference, socket, frames):
    cdef tuple parts = tuple(frames)
    cdef uintptr_t handle = handle_of(socket)
    cdef Py_ssize_t left
    cdef bytes frame
    cdef int failure
    if not handle or not parts:
        return reference(socket, frames)
    for each in parts:
        if type(each) is not bytes or len(each) > SENT_BYTES_MAX:
            return reference(socket, frames)
    left = len(parts)
    for frame in parts:
        left -= 1
        while zmq_send(handle, frame, len(frame), ZMQ_DONTWAIT | (ZMQ_SNDMORE if left else 0)) < 0:
            failure = errno
            if failure == EAGAIN or failure == EHOSTUNREACH:
                return failure
            if failure != EINTR:
                raise zmq_error_class(failure)
            if left == len(parts) - 1:  # Nothing is sent yet, so pyzmq can retry. It also handles signals.
                return reference(socket, frames)
    return 0
