"""What an operator may ask and do about the cluster itself: where replicas are, and where they should be.

Partition 0's leader decides, and its nodes do the work: nothing that is asked for here needs this program any longer.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from rewind.blocking.store import Store
from rewind.core.request_types import get_status
from rewind.core.requests import Request, RequestKind, RequestTarget
from rewind.errors import DeadlineExceeded, InvalidArgument
from rewind_cluster import feature_levels
from rewind_cluster.client_messages import Operate, OperateDone
from rewind_cluster.names import CONTROL
from rewind_cluster.wire import Frame

OTHER_NODE_US = 1_000_000  # for a node that may know more to answer: the status at hand will do, too

Status = dict[str, Any]  # a `rewind.Status` from a node of any version, so fields may be missing


@dataclass(frozen=True, slots=True)
class Operation:
    """What an operator asks for: see `rewind_cluster.planning.operations`."""

    verb: str
    arguments: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class OperationPlan:
    """What follows from an operation: lines for people, and the same for programs."""

    lines: list[str]
    result: dict[str, Any]


class ClusterOperator(Store):
    """A store without a context, to operate the cluster.

    Raises `InvalidArgument`, which says what is missing; `Unavailable` and `OutcomeUnknown`.
    """

    def nodes(self) -> list[dict[str, Any]]:
        """Return the nodes of a status: amid an upgrade from 0.1 as a newer node tells them, which knows more."""
        status: Status = dict(self.status())
        rows: list[dict[str, Any]] = status["nodes"]
        if "map_index" in status:
            return rows
        for row in rows:
            row.update(_counts(status, row["name"]))
            told = self._status_of(row["id"]) if row["state"] == "up" else None
            if told is not None and "map_index" in told:
                return list(told["nodes"])
            if told is not None:
                row.update(level=feature_levels.FIRST, version="0.1")
        return rows

    def health(self, timeout: float | None = None) -> Status:
        """Return a status, during an upgrade from a node of 0.3.0 or later: older ones say `all is well` too early."""
        status: Status = dict(self.status(timeout=timeout))
        if "well" not in status:
            for row in status["nodes"]:
                may_know = row["state"] == "up" and row.get("level", feature_levels.V0_3) >= feature_levels.V0_3
                if may_know and (other := self._status_of(row["id"])) is not None and "well" in other:
                    return other
        return status

    def _status_of(self, node_id: str) -> Status | None:
        request = get_status(OTHER_NODE_US)
        request.node_id = node_id
        try:
            return dict(self._engine.ask(request))
        except DeadlineExceeded:
            return None

    def operate(self, operation: Operation, *, dry_run: bool) -> OperationPlan:
        """Have an operation begin, or with `dry_run` only be told what would follow."""
        _check_leader(dict(self.status()))
        request = _operate(operation, self._calls.timeout_us, dry_run=dry_run)
        try:
            plan: OperationPlan = self._engine.ask(request)
        except InvalidArgument:
            assert request.last_refusal is not None
            raise InvalidArgument(request.last_refusal.text) from None  # it says all that there is to say
        return plan


def _counts(status: Status, name: str) -> dict[str, int]:
    """Return how many partitions with events a node leads, and has replicas of."""
    partitions = [row for row in status["partitions"] if row["partition"] != CONTROL]
    return {
        "leads": sum(row["leader"] == name for row in partitions),
        "replicas": sum(replica["node"] == name for row in partitions for replica in row["replicas"]),
    }


def _operate(operation: Operation, timeout_us: int, *, dry_run: bool) -> Request:
    def take(message: OperateDone, _: Sequence[Frame]) -> OperationPlan:
        return OperationPlan([str(line) for line in message.lines], message.result)

    return Request(
        f"asking for `{operation.verb}`",
        timeout_us,
        lambda number, deadline_us: Operate(number, operation.verb, dict(operation.arguments), dry_run, deadline_us),
        OperateDone,
        take,
        place=RequestTarget.LEADER,
        kind=RequestKind.READ if dry_run else RequestKind.WRITE,
    )


def _check_leader(status: Status) -> None:
    """Raise `InvalidArgument` where partition 0's leader does not know the request: it would end the connection."""
    nodes = {node["name"]: node for node in status["nodes"]}
    leader = next((row["leader"] for row in status["partitions"] if row["partition"] == CONTROL), None)
    for name in (status.get("node"), leader):  # who was asked tells no levels if it has the first one
        if name in nodes and nodes[name].get("level", feature_levels.FIRST) < feature_levels.PLACES:
            raise InvalidArgument(f"{name} runs an older version, which cannot do this: upgrade it first")
