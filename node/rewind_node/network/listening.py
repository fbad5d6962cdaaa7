"""Listening sockets: binding a node's three addresses, and temporarily blocking new connections.

A transient error (the address is in use, or does not exist yet) has an exit code on which a supervisor restarts the
node. Only a permanent error is a usage error.
"""

import errno
import os
import socket
import sys

from rewind_node.exits import AddressUnavailableError, UsageError

QUEUE_MAX = 100  # The listen backlog: connections that wait to be accepted.
PERMANENT_ERRORS = frozenset({errno.EACCES, errno.EAFNOSUPPORT})  # A privileged port, or a kernel without IPv6.
IP_MINTTL, IPV6_MINHOPCOUNT = 21, 73  # From Linux's in.h and in6.h.
TTL_MAX = 255


def listen(flag: str, address: str, queue_max: int = QUEUE_MAX) -> socket.socket:
    """Return a socket that listens on `host:port`, or raise `AddressUnavailableError` or `UsageError`.

    `flag` is the command line option that gave the address, for error messages.
    """
    host, _, port = address.rpartition(":")
    try:
        listening = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
        try:
            if os.name != "nt":  # On Windows, this option would let two nodes listen on one port.
                listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if listening.family == socket.AF_INET6:
                listening.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            listening.bind((host.strip("[]"), int(port)))
            listening.listen(queue_max)
            listening.setblocking(False)
        except OSError:
            listening.close()
            raise
    except OSError as error:
        raise _explained(f"{flag} {address}", error.errno or 0) from None
    return listening


def _explained(what: str, code: int) -> AddressUnavailableError | UsageError:
    if code == errno.EADDRINUSE:
        return AddressUnavailableError(f"{what} is in use by another program; stop it, or choose another address")
    if code == errno.EADDRNOTAVAIL:
        return AddressUnavailableError(f"{what} is not an address of this machine, or not yet; see `ip address`")
    if code in PERMANENT_ERRORS:
        return UsageError(f"{what}: {os.strerror(code)}; choose another address")
    return AddressUnavailableError(f"cannot listen on {what}: {os.strerror(code)}")


def admit(descriptor: int, *, admitted: bool) -> None:
    """Allow new connections to a listening socket, or have the kernel drop them. Existing ones are unaffected.

    For a connected socket, it allows or drops that connection's packets.

    Dropped clients retry by themselves. ZeroMQ can only unbind, which also closes existing connections, and recent
    kernels let only privileged processes filter a TCP socket. So the socket demands the highest time to live
    (RFC 5082), which packets of ordinary clients do not have. Only Linux can do that, so elsewhere none is dropped.
    """
    if sys.platform != "linux":
        return
    ttl_min = 0 if admitted else TTL_MAX
    listening = socket.socket(fileno=descriptor)
    try:
        listening.setsockopt(socket.IPPROTO_IP, IP_MINTTL, ttl_min)
        if listening.family == socket.AF_INET6:
            listening.setsockopt(socket.IPPROTO_IPV6, IPV6_MINHOPCOUNT, ttl_min)
    finally:
        listening.detach()


def local_port(descriptor: int) -> int:
    """Return the port at this end of one of ZeroMQ's TCP sockets."""
    borrowed = socket.socket(fileno=descriptor)
    try:
        return int(borrowed.getsockname()[1])
    finally:
        borrowed.detach()
