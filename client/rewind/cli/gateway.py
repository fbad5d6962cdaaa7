"""`rewind gateway` and `rewind group push`: the commands for programs in other languages.

Both import `rewind.gateway` when they run, because it builds on this package and its server needs the extra `gateway`.
"""

import logging
import os
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from ipaddress import ip_address
from typing import Any

import click

from rewind.cli.bench import ExtraMissingError
from rewind.cli.events import AFTER_FORMS, parse_after
from rewind.cli.options import Options
from rewind.errors import InvalidArgument, RewindError
from rewind.urls import PORT_MAX
from rewind_cluster.access.keys import without_secrets
from rewind_cluster.access.tls import Certificate, read_certificate
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.group_messages import ATTEMPTS_MAX
from rewind_cluster.names import shown
from rewind_cluster.util.terminal import escape_text

EXTRA_MODULES = ("starlette", "uvicorn")
BACKLOG = 1024
AT_ONCE_MAX = 256  # Each request in flight takes a thread and a connection.

logger = logging.getLogger("rewind.gateway")


@click.command()
@click.option("--listen", default="127.0.0.1:7073", show_default=True, metavar="HOST:PORT", help="Port 0 is any.")
@click.option("--http-cert", metavar="FILE", help="A certificate for HTTPS, in PEM. It is read again when it changes.")
@click.option("--http-key", metavar="FILE", help="The certificate's private key.")
@click.option("--insecure", is_flag=True, help="Listen beyond loopback without credentials or a certificate.")
@click.option(
    "--stores",
    type=click.IntRange(min=1),
    default=128,
    show_default=True,
    metavar="N",
    help="The most keys in use at once, and the most subscriptions.",
)
@click.pass_obj
def gateway(
    options: Options, listen: str, http_cert: str | None, http_key: str | None, insecure: bool, stores: int
) -> None:
    """Serve appends, reads and subscriptions over HTTP.

    Prints its URL, and runs until SIGTERM. /openapi.json describes the routes.

    With --credentials, which should be those of a user without grants, each request brings the secret-key of its own
    user as "Authorization: Bearer KEY". Without them, everybody who reaches the gateway may do everything.
    """
    if missing := [name for name in EXTRA_MODULES if find_spec(name) is None]:
        raise ExtraMissingError(
            f"gateway needs {', '.join(missing)}, which the bare client leaves out; "
            "pip install '.[gateway]' in a clone of Rewind"
        )
    credentials = options.target.credentials
    if credentials is not None and credentials.cluster:
        raise click.UsageError(
            f"{credentials.name} is the cluster's key, and a gateway must have no permissions of its own; "
            "give it a user without grants: rewind user add gateway"
        )
    family, address = _resolve(listen)
    if not (ip_address(address[0]).is_loopback or insecure or (credentials and http_cert)):
        raise click.UsageError(
            f"--listen {listen} is open to other machines: give --credentials, --http-cert and --http-key; "
            "or --insecure, if a proxy or the network protects the gateway"
        )
    with _log_to_stderr():
        certificate = _certificate(http_cert, http_key)
        listening = _listen(family, address, listen)
        host, port = listening.getsockname()[:2]
        url = f"{'https' if certificate else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"
        import_module("rewind.gateway.server").run_gateway(
            options.target, listening, certificate, partial(click.echo, url), stores=stores, insecure=insecure
        )


def _resolve(listen: str) -> tuple[socket.AddressFamily, Any]:
    host, _, port = listen.rpartition(":")
    if not (host and port.isascii() and port.isdigit() and len(port) <= len(str(PORT_MAX)) and int(port) <= PORT_MAX):
        raise click.UsageError(f"--listen {shown(listen)} is not HOST:PORT, such as 127.0.0.1:7073 or [::]:7073")
    try:
        found = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        raise click.UsageError(f"--listen {shown(listen)}: the host cannot be resolved: {error}") from None
    family, *_, address = min(found, key=lambda each: each[0] != socket.AF_INET)  # IPv4 is preferred.
    return family, address


def _listen(family: socket.AddressFamily, address: Any, listen: str) -> socket.socket:
    is_dual = address[0] == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server(address, family=family, backlog=BACKLOG, dualstack_ipv6=is_dual)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error
        raise RewindError(f"cannot listen on {listen}: {reason}; give another --listen") from None


def _certificate(certificate: str | None, key: str | None) -> Certificate | None:
    def log(text: str, *, is_warning: bool = False, **fields: str) -> None:
        logger.log(logging.WARNING if is_warning else logging.INFO, "%s: %s", text, ", ".join(fields.values()))

    if certificate is None and key is None:
        return None
    if certificate is None or key is None:
        raise click.UsageError("give both --http-cert and --http-key, or neither")
    try:
        read_certificate(certificate, key)  # This only checks the files, so that a bad one is a usage error.
    except InvalidArgumentError as error:
        raise click.UsageError(str(error)) from None
    return Certificate(certificate, key, log)


@click.command()
@click.argument("name")
@click.argument("url")
@click.option("--after", default="start", metavar="WHERE", help=f"Where a new group starts: {AFTER_FORMS}.")
@click.option("--types", metavar="T,…", help="Only events of these types.")
@click.option("--prefix", default="", metavar="TEXT", help="Only streams whose names begin with this.")
@click.option(
    "--max-attempts",
    type=click.IntRange(1, ATTEMPTS_MAX),
    default=5,
    show_default=True,
    help="How often an event may fail before it is parked.",
)
@click.option(
    "--at-once", type=click.IntRange(1, AT_ONCE_MAX), default=16, show_default=True, help="Requests in flight."
)
@click.option("--base64", is_flag=True, help="Send all data as data_base64, even if it is JSON.")
@click.pass_obj
def push(
    options: Options,
    name: str,
    url: str,
    after: str,
    types: str | None,
    prefix: str,
    max_attempts: int,
    at_once: int,
    base64: bool,
) -> None:
    """Post the events of the group NAME to the service at URL.

    Runs as a member of the group until SIGTERM. Each event is the JSON body of one POST, at least once and in order by
    stream. The header Authorization is taken from REWIND_PUSH_AUTHORIZATION.

    An answer of 2xx acknowledges the event, and 422 parks it. 400, 413 and 500 count as failed attempts. After any
    other answer, and while the service is down, the event is sent again without counting.
    """
    services, pushing = import_module("rewind.gateway.service"), import_module("rewind.gateway.push")
    try:
        service = services.parse_service(url, os.environ.get(services.AUTHORIZATION_VARIABLE, "").strip())
        start = parse_after(after)
    except InvalidArgument as error:
        raise click.UsageError(str(error)) from None
    wanted = None if types is None else types.split(",")
    with _log_to_stderr(), options.store() as store, _stop_signals() as stopping:
        join = partial(store.group, name, max_attempts=max_attempts, after=start, types=wanted, prefix=prefix)
        pushing.push(join, service, pushing.PushOptions(max_attempts, at_once, base64), stopping)


@contextmanager
def _stop_signals() -> Iterator[threading.Event]:
    """Yield an event that SIGTERM and Ctrl-C set."""
    stopping = threading.Event()

    def stop(*_: object) -> None:
        # The interrupted thread may hold the event's lock, so another thread sets it.
        threading.Thread(target=stopping.set).start()

    before = {number: signal.signal(number, stop) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield stopping
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class _LineFormatter(logging.Formatter):
    """A formatter that puts each record on one line without keys, because records may quote callers and services."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_text(without_secrets(super().format(record)))


@contextmanager
def _log_to_stderr() -> Iterator[None]:
    handler = logging.StreamHandler()
    handler.setFormatter(_LineFormatter("%(asctime)s %(levelname)s %(message)s"))
    for name in ("rewind.gateway", "rewind.push"):
        logging.getLogger(name).setLevel(logging.INFO)
    logging.root.addHandler(handler)
    try:
        yield
    finally:
        logging.root.removeHandler(handler)
