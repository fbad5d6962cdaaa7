"""Under which names a node tells its status over HTTP.

A page on the Internet can have its own name lead to any address that its reader's browser reaches, and may then read
what answers there as if it were its own ("DNS rebinding"). It cannot choose the name that the browser sends along, so
the status is told only under names that no such page can have.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

IPV4 = re.compile(r"[\d.]+\Z", re.ASCII)  # no name ends in a number
PRIVATE_ENDINGS = (".localhost", ".local", ".internal", ".lan", ".home", ".corp", ".home.arpa")  # nobody can buy these
ADDRESSES = ("address", "peer_address", "http_address")


def is_known(headers: Mapping[str, str], nodes: Iterable[Mapping[str, Any]]) -> bool:
    """Whether a request came under a name of ours. `nodes`: the cluster's, as the status has them."""
    # Browsers send this, which no page can forge, only where they spoke TLS, or to their own machine. This came in
    # plain, so there is a proxy, with a certificate for its name.
    if "sec-fetch-site" in headers:
        return True
    host = _host(headers.get("host", ""))
    if "." not in host or host.endswith(PRIVATE_ENDINGS) or IPV4.match(host):
        return True
    return any(host == _host(str(node.get(address))) for node in nodes for address in ADDRESSES)


def _host(address: str) -> str:
    """Return the host of `host`, `host:port` or `[ipv6]:port`; nothing of an IPv6 address, which is no name."""
    return "" if address.startswith("[") else address.lower().partition(":")[0].removesuffix(".")
