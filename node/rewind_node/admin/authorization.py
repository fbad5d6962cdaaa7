"""HTTP authentication and authorization. Every route except the health probes calls one of these checks first.

                            status, page      metrics                      events
    open node               a known host      anybody                      a known host
    secure, on loopback     a known host      a known host, or open        a token that may read the context
    secure, beyond it       TLS and a token   TLS and a token, or open     TLS and such a token

A node is *secure* if it requires client keys, and *open* otherwise. "Beyond it" means that HTTP listens on other
addresses than loopback. "A known host" is a trusted `Host` header, see `is_known`. "Or open" refers to
`--metrics-open`.

A node with a certificate requires TLS in every row. The listen address decides, not the source of a request, because
behind a local proxy all requests come from loopback. Tokens are looked up again for each request.

The dashboard sends its token in `Rewind-Authorization`, because a proxy may need `Authorization` for its own password.
Where such a request lacks a token, the status is 403, because a 401 would make the browser forget that password.
"""

import base64
import re
from collections.abc import Callable, Iterable, Mapping
from hmac import compare_digest
from http import HTTPStatus
from typing import Any, NoReturn

from starlette.exceptions import HTTPException
from starlette.requests import Request

from rewind_cluster.access.users import Token, token_digest
from rewind_node.config.options import HttpOptions

PAGE_HEADER = "rewind-authorization"
BASIC_CHALLENGE = 'Basic realm="Rewind: any name, and a token as the password", charset="UTF-8"'
# A browser does not prompt for this scheme, so the page itself can ask for a better token.
BEARER_CHALLENGE = 'Bearer realm="Rewind"'
UNKNOWN_NAME = (
    "this host name belongs to no node of the cluster: open the page by a node's own address, "
    "or through HTTPS, or give the name to a node as --http-advertise"
)
NO_CERTIFICATE = (
    "without TLS this node answers only /livez and /readyz: give it --http-cert and --http-key, or, for /metrics, "
    "--metrics-open"
)
NOT_ENCRYPTED = "this node answers that over TLS only: ask with https:// in place of http://"
EVENTS_ARE_LOCAL = (
    "this node serves clients on its own machine only, so it shows no events to others: give it a --key and use a "
    "token, or put --http-listen on loopback"
)

IPV4 = re.compile(r"[\d.]+\Z", re.ASCII)  # No host name ends in a number.
# Nobody can register a name with one of these endings, so no foreign web page has one.
PRIVATE_ENDINGS = (".localhost", ".local", ".internal", ".lan", ".home", ".corp", ".home.arpa")
ADDRESSES = ("address", "peer_address", "http_address")


class HttpAuthorizer:
    """The checks; each raises `HTTPException`. `log` logs a line.

    `snapshot` returns the node's latest message to this process, which has the tokens and the cluster's status.
    """

    def __init__(
        self, options: HttpOptions, snapshot: Callable[[], dict[str, Any] | None], log: Callable[..., None]
    ) -> None:
        self._options = options
        self._snapshot = snapshot
        self._log = log
        self._requires_token = options.is_secure and options.beyond_loopback

    def trusts(self, request: Request) -> bool:
        """Return whether a probe may see why the node is not ready. The reasons reveal node names and addresses."""
        if self._requires_token:
            return _is_encrypted(request) and self._token(request) is not None
        return not self._options.is_secure or self._has_trusted_host(request)

    def check_status(self, request: Request) -> None:
        """Authorize a request for the cluster's status."""
        self._check_encrypted(request)
        if self._requires_token:
            # A prompt would hold up the page's own request, so that the page would not learn that its token is gone.
            is_from_script = request.headers.get("sec-fetch-mode") == "cors"
            self._check_token(request, BEARER_CHALLENGE if is_from_script else BASIC_CHALLENGE, "rewind token add NAME")
        elif not self._has_trusted_host(request) and self._token(request) is None:
            self._refuse(request, HTTPStatus.MISDIRECTED_REQUEST, UNKNOWN_NAME)

    def check_page(self, request: Request) -> None:
        """Authorize a request for content that an open node serves under any host name."""
        (self.check_status if self._options.is_secure else self._check_encrypted)(request)

    def check_metrics(self, request: Request) -> None:
        """Authorize a request for the metrics."""
        if not self._options.metrics_open:
            self.check_page(request)

    def check_reader(self, request: Request) -> Token | None:
        """Authorize a request to read data, whatever the context. Return its token, or None if none is required."""
        if self._options.is_secure:
            self._check_encrypted(request)
            return self._check_token(request, BEARER_CHALLENGE, "rewind token add NAME --read CONTEXT")
        self.check_status(request)
        if self._options.beyond_loopback and not self._options.clients_beyond_loopback:
            self._refuse(request, HTTPStatus.FORBIDDEN, EVENTS_ARE_LOCAL)
        return None

    def check_events(self, request: Request, context: str) -> None:
        """Authorize a request for a context's streams or events. A refusal does not reveal whether it exists."""
        token = self.check_reader(request)
        if token is None:
            return
        if not token.may_read(context):
            text = f"the token {token.name} may not read {context}: rewind token add NAME --read {context}"
            self._refuse(request, HTTPStatus.FORBIDDEN, text)
        self._log("a token reads a context", audit=True, name=token.name, context=context, address=_address(request))

    def _check_encrypted(self, request: Request) -> None:
        if (self._requires_token or self._options.tls) and not _is_encrypted(request):
            self._refuse(request, HTTPStatus.FORBIDDEN, NOT_ENCRYPTED if self._options.tls else NO_CERTIFICATE)

    def _check_token(self, request: Request, challenge: str, command: str) -> Token:
        snapshot = self._snapshot()
        if snapshot is None:  # A 401 would make a browser forget a valid token.
            raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, "the node has not reported yet")
        token = self._token(request)
        # A password that this node has not asked for is a proxy's, unless it is a token.
        is_given = bool(_bearer(request) or (self._requires_token and _password(request)))
        # The node's metadata may be outdated, so the token may be a new one. `tokens_behind` is the error text then.
        if token is None and is_given and snapshot["tokens_behind"]:
            raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, snapshot["tokens_behind"])
        if token is None:
            reason = "this node does not know the token" if is_given else "this request needs a token"
            text = f"{reason}; an administrator makes one: {command}"
            status = HTTPStatus.FORBIDDEN if PAGE_HEADER in request.headers else HTTPStatus.UNAUTHORIZED
            self._refuse(request, status, text, {"WWW-Authenticate": challenge})
        return token

    def _token(self, request: Request) -> Token | None:
        snapshot, secret = self._snapshot(), _bearer(request) or _password(request)
        if snapshot is not None and secret:
            given = token_digest(secret)
            for name, digest, contexts in snapshot["tokens"]:
                if compare_digest(digest, given):
                    return Token(name, digest, tuple(contexts))
        return None

    def _has_trusted_host(self, request: Request) -> bool:
        snapshot = self._snapshot()
        nodes = snapshot["status"].get("nodes", ()) if snapshot else ()
        return _is_encrypted(request) or is_known(request.headers, nodes)

    def _refuse(self, request: Request, status: int, text: str, headers: dict[str, str] | None = None) -> NoReturn:
        self._log("refused a request over HTTP", audit=True, address=_address(request), reason=text)
        raise HTTPException(status, text, headers)


def _is_encrypted(request: Request) -> bool:
    return request.scope.get("scheme") == "https"


def _address(request: Request) -> str:
    return request.client.host if request.client else ""


def _credentials(request: Request, header: str, scheme: str) -> str:
    """Return what follows the scheme in a header, or "" if it has another scheme."""
    name, _, given = request.headers.get(header, "").partition(" ")
    return given.strip() if name.lower() == scheme else ""


def _bearer(request: Request) -> str:
    return _credentials(request, PAGE_HEADER, "bearer") or _credentials(request, "authorization", "bearer")


def _password(request: Request) -> str:
    try:
        return base64.b64decode(_credentials(request, "authorization", "basic")).partition(b":")[2].decode().strip()
    except ValueError:
        return ""


def is_known(headers: Mapping[str, str], nodes: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether a request's host name is trusted. `nodes`: the cluster's nodes, as in the status.

    This prevents DNS rebinding: a web page can point its own host name at any address that the browser reaches, and
    then read the responses as same-origin. It cannot choose the `Host` header, so the status is served only under
    names that no such page can have.
    """
    # Browsers send this header, which no page can forge, only over TLS or to their own machine. This request is not
    # encrypted, so it came through a proxy that has a certificate for the name.
    if "sec-fetch-site" in headers:
        return True
    host = _host(headers.get("host", ""))
    if "." not in host or host.endswith(PRIVATE_ENDINGS) or IPV4.match(host):
        return True
    return any(host == _host(str(node.get(address))) for node in nodes for address in ADDRESSES)


def _host(address: str) -> str:
    """Return the host of `host` or `host:port`, and "" for `[ipv6]:port`, which is not a name."""
    return "" if address.startswith("[") else address.lower().partition(":")[0].removesuffix(".")
