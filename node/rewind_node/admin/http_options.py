"""What of a node's options its HTTP process is told. The cluster's key is not among them."""

from dataclasses import dataclass

from rewind_node import addresses
from rewind_node.options import NodeOptions


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpOptions:
    """How HTTP is guarded. As it comes, it is that of a node on loopback without a key."""

    is_secure: bool = False  # the node lets no client in without credentials
    beyond_loopback: bool = False
    clients_beyond_loopback: bool = False
    metrics_open: bool = False
    tls: tuple[str, str] | None = None  # the files of the certificate and of its key
    json_log_node: str | None = None  # the node's name, if its log is JSON


def http_options(options: NodeOptions) -> HttpOptions:
    """Return what follows from a node's options."""
    return HttpOptions(
        is_secure=options.key is not None and not options.insecure,
        beyond_loopback=not addresses.is_loopback(addresses.split(options.http_listen)[0]),
        clients_beyond_loopback=not addresses.is_loopback(addresses.split(options.listen)[0]),
        metrics_open=options.metrics_open,
        tls=(str(options.http_cert), str(options.http_key)) if options.http_cert else None,
        json_log_node=options.name if options.log_format == "json" else None,
    )
