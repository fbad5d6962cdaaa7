"""Failures of requests to S3: which ones are retried, for how long, and the one line that names the cause.

These are retried for a minute: a code for throttling or a timeout, status 429 or 5xx, a broken, refused or silent
connection, and missing credentials from a container's service, a `credential_process` or
`AWS_EC2_METADATA_SERVICE_ENDPOINT`. After a failure of the network, the next request makes a new connection. An expired
or invalid token or key is retried once, after the credentials were read again.

A machine's own metadata service that fails at the start cannot be told from none. `AWS_METADATA_SERVICE_NUM_ATTEMPTS`
sets how often it is asked.
"""

import os
import re
import ssl
from collections.abc import Callable
from http import HTTPStatus
from random import uniform
from time import monotonic, sleep
from urllib.parse import urlsplit

from botocore import exceptions
from botocore.parsers import ResponseParserError

RETRY_FOR_S = 60.0
CONNECT_FOR_S = 15.0  # If a server has never answered and accepts no connection, its address is probably wrong.
FIRST_PAUSE_S = 0.1
PAUSE_MAX_S = 5.0
ERROR_CHARACTERS_MAX = 400
# These pass by themselves, whichever status they come with. The codes of KMS have the prefix `KMS.`.
TRANSIENT_CODE = re.compile(
    r"Throttl|SlowDown|TooManyRequests|(^|\.|Request|Bandwidth)LimitExceeded|ThroughputExceeded|Timeout|Internal"
    r"|Unavailable|OperationAborted|InProgress|PriorRequestNotComplete|IncompleteBody|BadDigest|IDPCommunication"
)
# A renewed file or another answer of a credential service can end these.
CREDENTIAL_CODES = (
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "InvalidTokenId",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
)
FULL_WORDS = ("quotaexceeded", "storagefull", "insufficientstorage", "insufficientcapacity", "storagecapexceeded")
REMEDIES = {
    "AuthorizationHeaderMalformed": "check AWS_REGION",
    "ExpiredToken": "renew AWS_SESSION_TOKEN",
    "InvalidAccessKeyId": "check AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL",
    "InvalidObjectState": "it is archived, so restore it in the bucket first",
    "PermanentRedirect": "check AWS_REGION and AWS_ENDPOINT_URL",
    "RequestTimeTooSkewed": "set this machine's clock",
    "SignatureDoesNotMatch": "check AWS_SECRET_ACCESS_KEY",
}
# `botocore` gives only a text if a credential service refuses a request, or a program's output is invalid.
_LASTING_CREDENTIAL_FAILURE = re.compile(r"response 4(?!08|29)\d\d|Unsupported version|Missing required key")
_NETWORK_ERRORS = (exceptions.ConnectionError, exceptions.HTTPClientError, exceptions.IncompleteReadError)


class NoRoleCredentialsError(Exception):
    """The metadata service that was named has given no credentials."""


class Retrier:
    """Retries for one server. Those of `botocore` end at a count, and do not cover a download that breaks off."""

    def __init__(self) -> None:
        self._has_connected = False

    def call[T](self, request: Callable[[], T], final_code: str | None = None) -> T:
        """Return a request's result. A transient failure is retried at least once, however long the request took.

        A failure with `final_code` is not retried.
        """
        start_s, pause_s, is_retry = monotonic(), FIRST_PAUSE_S, False
        while True:
            try:
                result = request()
            except Exception as error:
                self._has_connected |= not isinstance(error, exceptions.ConnectionError)
                limit_s = RETRY_FOR_S if self._has_connected else CONNECT_FOR_S
                is_late = is_retry and monotonic() - start_s >= limit_s
                if is_late or not _is_transient(error) or code_of(error) == final_code:
                    raise
            else:
                self._has_connected = True
                return result
            sleep(uniform(pause_s / 2, pause_s))  # noqa: S311 - it only spreads the retries
            pause_s, is_retry = min(2 * pause_s, PAUSE_MAX_S), True


def code_of(error: Exception) -> str:
    """Return the code in S3's answer, or its HTTP status if it has none, or nothing for another kind of failure."""
    if not isinstance(error, exceptions.ClientError):
        return ""
    return str(error.response.get("Error", {}).get("Code") or _status_of(error))


def is_full(error: Exception) -> bool:
    """Return whether a service has no room. S3 has no code for this, so each service has its own."""
    text = str(error).lower().replace(" ", "") if code_of(error) else ""
    return _status_of(error) == HTTPStatus.INSUFFICIENT_STORAGE or any(word in text for word in FULL_WORDS)


def cause_of(error: Exception) -> str:
    """Return one line for an operator."""
    if isinstance(error, exceptions.ClientError):
        code, message = code_of(error), error.response.get("Error", {}).get("Message") or ""
        parts = (f"HTTP status {code}" if code.isdigit() else code, message.rstrip("."), _remedy(code))
        line = ": ".join(filter(None, parts))
    elif isinstance(error, _NETWORK_ERRORS):
        line = _network_cause(error)
    elif isinstance(error, exceptions.ProfileNotFound):
        line = f"AWS_PROFILE names the profile {error.kwargs['profile']}, which this user's AWS files do not have"
    else:
        line = str(error) or type(error).__name__
    return " ".join(line.split())[:ERROR_CHARACTERS_MAX]


def _remedy(code: str) -> str | None:
    if code in CREDENTIAL_CODES and "AWS_ACCESS_KEY_ID" not in os.environ:
        return "renew the credentials of the profile or the role"
    return REMEDIES.get(code)


def _network_cause(error: exceptions.BotoCoreError) -> str:
    url = error.kwargs.get("proxy_url") or error.kwargs.get("endpoint_url") or ""
    server = urlsplit(url).netloc.rpartition("@")[2] or "the server"
    if isinstance(error, exceptions.ProxyConnectionError):
        server = f"the proxy {server}"
    cause = _system_error(error)
    if isinstance(cause, ssl.SSLCertVerificationError):
        remedy = "for a private certificate authority, set AWS_CA_BUNDLE"
        return f"the certificate of {server} is not trusted ({cause.verify_message}); {remedy}"
    if isinstance(cause, ssl.SSLError):
        return f"TLS with {server} failed ({cause.reason}): check the scheme and port of AWS_ENDPOINT_URL"
    if isinstance(cause, TimeoutError):
        return f"a request to {server} timed out"
    return f"{server}: {cause.strerror or cause}" if cause else str(error)


def _system_error(error: BaseException | None) -> OSError | None:
    """Return the error of the socket, which the libraries wrap in several of their own."""
    while error is not None:
        if isinstance(error, OSError) and not isinstance(error, exceptions.BotoCoreError):
            return error
        error = error.__cause__ or error.__context__
    return None


def _status_of(error: Exception) -> int:
    response = error.response if isinstance(error, exceptions.ClientError) else {}
    return int(response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def _is_transient(error: Exception) -> bool:
    if status := _status_of(error):
        is_busy = status in (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
        is_failing = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
        return is_busy or ((is_failing or bool(TRANSIENT_CODE.search(code_of(error)))) and not is_full(error))
    if isinstance(error, exceptions.CredentialRetrievalError):
        return not _LASTING_CREDENTIAL_FAILURE.search(str(error))
    cause = _system_error(error)
    if isinstance(cause, ssl.SSLError):
        return cause.reason not in ("CERTIFICATE_VERIFY_FAILED", "WRONG_VERSION_NUMBER")
    return isinstance(error, (*_NETWORK_ERRORS, NoRoleCredentialsError, ResponseParserError))
