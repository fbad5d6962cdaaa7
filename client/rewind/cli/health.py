"""The verdict of `rewind status --check` and `--wait`: whether a node says that all is well."""

import time

from rewind.cli.cluster_operator import ClusterOperator, Status
from rewind.errors import RewindError
from rewind.urls import TIMEOUT_DEFAULT_S

WAIT_DEFAULT_S = 600.0  # replacing a disk of some tens of gigabytes
POLL_S = 0.2


def is_well(status: Status) -> bool:
    """Return whether a status says that all is well."""
    return status.get("attention") == []


def wait_until_well(operator: ClusterOperator, timeout_s: float) -> tuple[Status, bool]:
    """Return the last status, and whether all was well in time. Raises the last error if no node ever answered."""
    began_s = time.monotonic()
    status: Status | None = None
    while True:
        waited_s = time.monotonic() - began_s
        try:
            status = operator.health(timeout=min(max(timeout_s - waited_s, POLL_S), TIMEOUT_DEFAULT_S))
        except RewindError as error:
            if not error.retriable or (status is None and time.monotonic() - began_s >= timeout_s):
                raise
        else:
            if is_well(status) and _reported_within(status, waited_s):
                return status, True
        if status is not None and time.monotonic() - began_s >= timeout_s:
            return status, False
        time.sleep(POLL_S)


def _reported_within(status: Status, seconds: float) -> bool:
    """Return whether all reports are that recent: a machine that was switched off a moment ago still counts as up."""
    return all((node.get("report_age_ms") or 0) <= seconds * 1000 for node in status["nodes"] if node["state"] == "up")
