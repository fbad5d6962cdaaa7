"""A client of the Kubernetes API, for the few calls of the jobs.

The official client would not fit into the image's size limit.
"""

import json
import os
import time
from collections.abc import Container
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Self

from rewind_cluster.access.tls import client_context
from rewind_cluster.util.formatting import format_age

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
GROUPS = {
    "statefulsets": "apis/apps/v1",
    "deployments": "apis/apps/v1",
    "jobs": "apis/batch/v1",
    "cronjobs": "apis/batch/v1",
}
REQUEST_TIMEOUT_S = 30
OUTAGE_MAX_S = 300  # An upgrade of the control plane takes the API away for some minutes.
STARTUP_MAX_S = 20  # A restarted API server denies all access for some seconds, until it has loaded accounts and roles.
RETRY_PAUSE_S = 2
BUSY = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
DENIED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)

Object = dict[str, Any]


class JobError(Exception):
    """The reason why a job fails, and the way out."""


class Api:
    """The objects of one namespace. A `kind` is the plural that URLs use, such as `pods`."""

    def __init__(self, host: str, port: int, account: Path, namespace: str) -> None:
        self._host, self._port, self._account, self._namespace = host, port, account, namespace
        self._starting_until_s = 0.0

    @classmethod
    def of_this_pod(cls, namespace: str) -> Self:
        """Return a client with the address and the account that Kubernetes has given this pod."""
        return cls(
            os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"]), ACCOUNT, namespace
        )

    def get(self, kind: str, name: str) -> Object:
        """Return an object, or an empty one if it does not exist."""
        return self._call("GET", self._path(kind, name), None, [HTTPStatus.NOT_FOUND])

    def labelled(self, kind: str, value: str, label: str = "name") -> list[Object]:
        """Return the objects whose label `app.kubernetes.io/LABEL` has a value."""
        return list(self._call("GET", f"{self._path(kind)}?labelSelector=app.kubernetes.io/{label}%3D{value}")["items"])

    def machine(self, name: str) -> Object:
        """Return a machine, which Kubernetes calls a node."""
        return self._call("GET", f"/api/v1/nodes/{name}")

    def create(self, kind: str, body: Object) -> bool:
        """Create an object, and return False if it exists, perhaps from an attempt whose answer was lost."""
        return bool(self._call("POST", self._path(kind), body, ["AlreadyExists"]))

    def patch(self, kind: str, name: str, changes: Object) -> Object:
        """Merge changes into an object, and return the result. None deletes a field."""
        return self._call("PATCH", self._path(kind, name), changes)

    def delete(self, kind: str, item: Object, **options: str) -> None:
        """Delete an object, unless it is gone or another has taken its name."""
        name, uid = item["metadata"]["name"], item["metadata"]["uid"]
        body = {"preconditions": {"uid": uid}, **options}
        self._call("DELETE", self._path(kind, name), body, [HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT])

    def evict(self, pod: Object) -> bool:
        """Delete a pod if its disruption budget allows it, and return whether it did."""
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        body = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": name},
            "deleteOptions": {"preconditions": {"uid": uid}},
        }
        refusals = [HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.TOO_MANY_REQUESTS]
        return bool(self._call("POST", self._path("pods", name, "eviction"), body, refusals))

    def _path(self, kind: str, *names: str) -> str:
        return "/".join(("", GROUPS.get(kind, "api/v1"), "namespaces", self._namespace, kind, *names))

    def _call(self, method: str, path: str, body: Object | None = None, expected: Container[int | str] = ()) -> Object:
        """Return the answer, or an empty object for an `expected` status or reason. Retry transient errors."""
        deadline_s = time.monotonic() + OUTAGE_MAX_S
        while True:
            try:
                status, text = self._send(method, path, body)
            except (OSError, HTTPException) as error:
                status, text = HTTPStatus.SERVICE_UNAVAILABLE, str(error)
            if status < HTTPStatus.MULTIPLE_CHOICES:
                return dict(json.loads(text))
            if status in expected or _field(text, "reason") in expected:
                return {}
            message = _field(text, "message") or text.strip()
            is_starting = status in DENIED and time.monotonic() < self._starting_until_s
            if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in BUSY:
                self._starting_until_s = time.monotonic() + STARTUP_MAX_S
            elif not is_starting and status != HTTPStatus.CONFLICT:  # Concurrent writes conflict, as on a quota.
                raise JobError(f"Kubernetes refuses {method} {path}: {message}")
            if time.monotonic() > deadline_s:
                raise JobError(f"Kubernetes has failed {method} {path} for {format_age(OUTAGE_MAX_S)}: {message}")
            time.sleep(RETRY_PAUSE_S)

    def _send(self, method: str, path: str, body: Object | None) -> tuple[int, str]:
        headers = {
            # Read each time, because the token expires and Kubernetes replaces it.
            "Authorization": f"Bearer {(self._account / 'token').read_text('utf-8').strip()}",
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
        }
        trust = client_context(self._account / "ca.crt")
        connection = HTTPSConnection(self._host, self._port, timeout=REQUEST_TIMEOUT_S, context=trust)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode(errors="replace")
        finally:
            connection.close()


def _field(text: str, name: str) -> str:
    try:
        return str(json.loads(text)[name])
    except ValueError, KeyError, TypeError:
        return ""
