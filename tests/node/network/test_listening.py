"""Transient listen errors have an exit code on which the node is restarted."""

import errno
import socket
from collections.abc import Callable

import pytest

from rewind_node.admin.process import bind
from rewind_node.exits import AddressUnavailableError, NodeExit, UsageError
from rewind_node.network.listening import admit, listen
from rewind_node.network.transport import Transport

NOT_HERE = "192.0.2.1:7070"  # of a range for documentation


@pytest.mark.parametrize(
    ("flag", "begin"),
    [
        ("--listen", lambda: Transport(NOT_HERE, "127.0.0.1:0")),
        ("--peer-listen", lambda: Transport("127.0.0.1:0", NOT_HERE)),
        ("--http-listen", lambda: bind(NOT_HERE, 0)),
    ],
)
def test_an_address_that_is_not_there_yet_may_come(flag: str, begin: Callable[[], object]) -> None:
    with pytest.raises(
        AddressUnavailableError, match=f"{flag} {NOT_HERE} is not an address of this machine, or not yet"
    ):
        begin()


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (errno.EADDRINUSE, AddressUnavailableError),
        (errno.EMFILE, AddressUnavailableError),
        (errno.ENOBUFS, AddressUnavailableError),
        (errno.EACCES, UsageError),
        (errno.EAFNOSUPPORT, UsageError),
    ],
)
def test_only_what_never_passes_is_wrong_usage(
    code: int, kind: type[NodeExit], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(code, "why")

    monkeypatch.setattr(socket.socket, "bind", refuse)

    with pytest.raises(kind, match=r"--listen 127\.0\.0\.1:7070"):
        listen("--listen", "127.0.0.1:7070")


def test_every_interface_of_ipv6_is_every_interface_of_ipv4_too() -> None:
    with listen("--listen", "[::]:0") as listening:
        socket.create_connection(("127.0.0.1", listening.getsockname()[1])).close()


@pytest.mark.parametrize(
    ("address", "host"), [("127.0.0.1:0", "127.0.0.1"), ("[::]:0", "127.0.0.1"), ("[::]:0", "::1")]
)
def test_blocking_drops_new_connections_and_leaves_existing_ones_alone(address: str, host: str) -> None:
    with listen("--listen", address) as listening:
        target = host, listening.getsockname()[1]
        listening.settimeout(30)
        with socket.create_connection(target) as early, listening.accept()[0] as accepted:
            admit(listening.fileno(), admitted=False)

            with pytest.raises(TimeoutError):
                socket.create_connection(target, timeout=0.2)
            early.sendall(b"x")
            accepted.settimeout(30)
            assert accepted.recv(1) == b"x"

        admit(listening.fileno(), admitted=True)
        socket.create_connection(target, timeout=30).close()
