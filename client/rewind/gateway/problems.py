"""Problem documents (RFC 9457): the form of every error that the gateway answers with."""

import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

import msgspec

from rewind import errors
from rewind.advice import message_for
from rewind.gateway.event_json import mark_json, on_one_line
from rewind_cluster.util.terminal import escape_error

MEDIA_TYPE = "application/problem+json"
WRONG_GATEWAY = "WrongGateway"
# An error that is not listed has the status of its nearest base class.
STATUS_BY_ERROR: dict[type, HTTPStatus] = {
    errors.InvalidArgument: HTTPStatus.BAD_REQUEST,
    errors.CrossPartition: HTTPStatus.BAD_REQUEST,
    errors.AccessDenied: HTTPStatus.FORBIDDEN,
    errors.ContextNotFound: HTTPStatus.NOT_FOUND,
    errors.WrongExpectedVersion: HTTPStatus.CONFLICT,
    errors.ConditionFailed: HTTPStatus.CONFLICT,
    errors.StaleMark: HTTPStatus.CONFLICT,
    errors.EventsDeleted: HTTPStatus.GONE,
    errors.EventsLost: HTTPStatus.GONE,
    errors.TooLarge: HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    errors.Unavailable: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.Overloaded: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.StorageFull: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.DeadlineExceeded: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.GroupBehind: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.OutcomeUnknown: HTTPStatus.GATEWAY_TIMEOUT,
}
# This replaces the message of `OutcomeUnknown`, whose advice is about Python objects that an HTTP caller does not have.
OUTCOME_UNKNOWN = (
    "the cluster did not answer in time, so the request may have taken effect or may yet; send the same body again, to "
    "any gateway: with expected, a mark, idempotent or a condition that its own events match, it takes effect once"
)
INTERNAL = "the gateway failed, and its log says why; the request may have taken effect"

logger = logging.getLogger("rewind.gateway")


@dataclass
class ProblemError(Exception):
    """An error as a caller gets it. `attributes` are further fields of the document."""

    status: HTTPStatus
    code: str
    detail: str
    attributes: Mapping[str, Any] = field(default_factory=dict)
    extra_headers: Mapping[str, str] = field(default_factory=dict)

    @property
    def retriable(self) -> bool:
        """Whether the request wrote nothing, and may succeed if it is sent again unchanged."""
        return self.status is HTTPStatus.SERVICE_UNAVAILABLE or self.code == WRONG_GATEWAY

    @property
    def headers(self) -> dict[str, str]:
        """The headers of the response. None of them holds text from a caller."""
        pause = {"retry-after": "1"} if self.status is HTTPStatus.SERVICE_UNAVAILABLE else {}
        return {"content-type": MEDIA_TYPE, **pause, **self.extra_headers}

    @property
    def document(self) -> bytes:
        """The JSON, on one line."""
        fields = {"title": self.status.phrase, "status": self.status.value, "detail": escape_error(self.detail)}
        fields |= {"code": self.code, "retriable": self.retriable}
        return on_one_line(msgspec.json.encode({**self.attributes, **fields}))


def problem_of(error: Exception) -> ProblemError:
    """Return the problem for any exception. One that the caller cannot have caused is logged."""
    if isinstance(error, ProblemError):
        return error
    if isinstance(error, errors.Closed):
        error = errors.Unavailable("the gateway has closed its connection to the cluster; try again")
    status = next((STATUS_BY_ERROR[kind] for kind in type(error).__mro__ if kind in STATUS_BY_ERROR), None)
    if status is None:
        logger.error("a request failed", exc_info=error)
        return ProblemError(HTTPStatus.INTERNAL_SERVER_ERROR, "Internal", INTERNAL)
    if isinstance(error, errors.OutcomeUnknown):  # Its attributes are for a retry in Python.
        return ProblemError(status, type(error).__name__, OUTCOME_UNKNOWN)
    attributes = {name: value for name, value in vars(error).items() if value is not None and name[0] != "_"}
    if isinstance(error, errors.GroupBehind) and not error.retriable:
        status = HTTPStatus.CONFLICT
    if isinstance(error, errors.StaleMark):
        attributes |= {"value": mark_json(error.value), "actual": mark_json(error.actual)}
    return ProblemError(status, type(error).__name__, message_for("http", error), attributes)
