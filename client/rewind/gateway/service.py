"""The service that `rewind group push` posts to: its URL, and one HTTP connection to it.

Requests go straight to the URL. No proxy is used and no redirect is followed, so events and the authorization reach no
other host.
"""

import http.client
import select
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from urllib.parse import urlsplit

from rewind.errors import InvalidArgument

AUTHORIZATION_VARIABLE = "REWIND_PUSH_AUTHORIZATION"
ANSWER_BYTES_MAX = 16 * 1024  # Only the start of an answer is used, as the reason of a parked event.
CONNECT_TIMEOUT_S = 5.0


class Failure(Enum):
    """The ways in which a request gets no status."""

    NOT_LISTENING = auto()
    BROKE_OFF = auto()


@dataclass(frozen=True, slots=True)
class Answer:
    """The outcome of a request. `text` is the start of the body, or the cause of a failure."""

    status: int | Failure
    text: str

    def __str__(self) -> str:
        if isinstance(self.status, int):
            return f"the service answered {self.status}" + (f": {self.text}" if self.text else "")
        what = "does not listen" if self.status is Failure.NOT_LISTENING else "broke off the request"
        return f"the service {what}: {self.text}"


@dataclass(frozen=True, slots=True)
class Service:
    """The endpoint to which events are posted. `tls` is None for plain HTTP."""

    host: str
    port: int
    path: str
    tls: ssl.SSLContext | None
    headers: dict[str, str] = field(repr=False)


def parse_service(url: str, authorization: str) -> Service:
    """Return the service at a URL. Raises `InvalidArgument`, which quotes neither argument: both may be secret."""
    try:
        parts = urlsplit(url)
        host, port = (parts.hostname or "").encode("idna").decode(), parts.port
    except ValueError:
        raise InvalidArgument("the URL has an invalid host or port") from None
    if parts.scheme not in ("http", "https") or not host or port == 0:
        raise InvalidArgument("the URL must look like http://127.0.0.1:8080/events, or begin with https://")
    if not (url.isascii() and url.isprintable()) or " " in url:
        raise InvalidArgument("the URL has spaces or characters beyond ASCII; percent-encode them")
    if parts.username is not None:
        raise InvalidArgument(f"the URL has a user or a password; put the header's value into {AUTHORIZATION_VARIABLE}")
    if not (authorization.isascii() and authorization.isprintable()):
        raise InvalidArgument(f"{AUTHORIZATION_VARIABLE} must be one line of ASCII, such as: Bearer TOKEN")
    headers = {"Content-Type": "application/json", **({"Authorization": authorization} if authorization else {})}
    tls = ssl.create_default_context() if parts.scheme == "https" else None
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return Service(host, port or (http.client.HTTPS_PORT if tls else http.client.HTTP_PORT), path, tls, headers)


class ServiceConnection:
    """A keep-alive connection, for one thread. `silence_s`: how long the service may send nothing."""

    def __init__(self, service: Service, silence_s: float) -> None:
        self._service = service
        self._silence_s = silence_s
        self._http = (
            http.client.HTTPSConnection(service.host, service.port, timeout=CONNECT_TIMEOUT_S, context=service.tls)
            if service.tls
            else http.client.HTTPConnection(service.host, service.port, timeout=CONNECT_TIMEOUT_S)
        )

    def connect(self) -> Answer | None:
        """Connect if necessary, and return the failure if nobody listens."""
        # An idle connection is readable only if the service has closed it.
        if self._http.sock is not None and select.select([self._http.sock], [], [], 0)[0]:
            self.close()
        if self._http.sock is None:
            try:
                self._http.connect()
            except OSError as error:
                self.close()
                return Answer(Failure.NOT_LISTENING, str(error))
            self._http.sock.settimeout(self._silence_s)  # type: ignore[attr-defined] # `connect` has set it.
        return None

    def post(self, body: bytes, attempt: int) -> Answer:
        """Post an event, and return what came of it."""
        if (failure := self.connect()) is not None:
            return failure
        headers = {**self._service.headers, "Rewind-Attempt": str(attempt)}
        try:
            # A service may answer and close before it has read a large body, so its answer is read in any case.
            with suppress(BrokenPipeError, ConnectionResetError):
                self._http.request("POST", self._service.path, body, headers)
            response = self._http.getresponse()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            return Answer(Failure.BROKE_OFF, self._redacted(str(error)) or type(error).__name__)
        text, is_complete = b"", False
        with response, suppress(OSError, http.client.HTTPException):  # The status counts even if the body breaks off.
            text = response.read(ANSWER_BYTES_MAX)
            is_complete = response.isclosed()
        if not is_complete:
            self.close()
        return Answer(response.status, self._redacted(text.decode(errors="replace").strip()))

    def _redacted(self, text: str) -> str:
        """Remove the authorization from a service's text. Error pages may quote it, and reasons are stored."""
        scheme, _, secret = self._service.headers.get("Authorization", "").partition(" ")
        return text.replace(secret.strip() or scheme, "…") if scheme else text

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        self._http.close()
