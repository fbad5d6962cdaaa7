"""Operator commands, at the leader of partition 0: their effect is forecast first, and then they are started.

A forecast can take many steps, and with a thousand partitions each takes some milliseconds. So the steps go one by one
through partition 0's queue of map changes, and clients' appends run in between. Only the last step changes the map.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from rewind_cluster import feature_levels
from rewind_cluster.checklist import VERB as CONFIRM_VERB
from rewind_cluster.checklist import confirmations
from rewind_cluster.control_records import Change, NodeState, StateChange
from rewind_cluster.errors import InvalidArgumentError
from rewind_cluster.planning.forecast import Forecast, remarks_on
from rewind_cluster.planning.limits import VERB as LIMIT_VERB
from rewind_cluster.planning.limits import changed_limits
from rewind_cluster.planning.operations import changes_for
from rewind_cluster.protocol.client_messages import Code, Operate, OperateDone
from rewind_node.access.user_files import UserFiles
from rewind_node.formation.revert_detection import SEE_RUNBOOK
from rewind_node.health.status import status
from rewind_node.network.clients import Client
from rewind_node.partition.control_partition import ControlPartition
from rewind_node.placement.controller import current_situation
from rewind_node.state import State

TRANSFER_RATE_ASSUMED = 50_000_000  # the catch-up rate in bytes a second of a busy cluster; used until one is measured

Fail = Callable[[Code, str], None]


def operate(state: State, control: ControlPartition, client: Client, message: Operate, fail: Fail) -> None:
    """Run an operator's command, or only forecast it in a dry run, and reply; `fail` sends an error."""
    try:
        command = _Command(state, control, client, message, fail)
    except InvalidArgumentError as error:
        fail(Code.INVALID, str(error))
    else:
        command.queue_step()


def limit_context(state: State, control: ControlPartition, client: Client, message: Operate, fail: Fail) -> None:
    """Change the limits of a context, and reply with them. No replica moves, so there is nothing to forecast."""
    result: dict[str, object] = {}

    def validate() -> Sequence[Change]:
        limits = changed_limits(control.map, message.arguments)
        sizes = {"max_bytes": limits.max_bytes or None, "rate": limits.rate or None}
        result.update(name=limits.name, **sizes)
        if message.dry_run:
            return ()
        state.log.info("accepted a change of limits", context=limits.name, **sizes, **client.identity, audit=True)
        return [limits]  # Unchanged limits are logged too, because only a commit proves that this node still leads.

    def reply(code: Code, text: str) -> None:
        if code is Code.OK:
            state.outbox.send(client, OperateDone(message.request, [], result))
        else:
            fail(code, text)

    if control.map.first_changes():
        fail(Code.NOT_READY, "the cluster is bootstrapping")
    else:
        control.change(validate, reply)


def confirm(state: State, control: ControlPartition, client: Client, message: Operate, fail: Fail) -> None:
    """Record that an operator has done some steps after a restore or a recovery."""

    def validate() -> Sequence[Change]:
        changes = confirmations(message.arguments)
        if control.map.bootstrap_record.lineage is None:
            raise InvalidArgumentError("this cluster was neither restored nor recovered, so it has no steps to confirm")
        if message.dry_run:
            return ()
        state.log.info("accepted a confirmation", steps=message.arguments["steps"], **client.identity, audit=True)
        return changes

    def reply(code: Code, text: str) -> None:
        if code is Code.OK:
            state.outbox.send(client, OperateDone(message.request, [], {"map_index": control.map.index}))
        else:
            fail(code, text)

    if control.map.first_changes():
        fail(Code.NOT_READY, "the cluster is bootstrapping")
    else:
        control.change(validate, reply)


OTHER_OPERATIONS = {LIMIT_VERB: limit_context, CONFIRM_VERB: confirm}  # These move no replica.


def _check_leaving_nodes(state: State, changes: Sequence[Change]) -> None:
    """Refuse to remove a node that may have the only copy of events, because no status would show that afterwards."""
    leaving = {each.node for each in changes if isinstance(each, StateChange) and each.state is NodeState.LEAVING}
    for row in status(state)["nodes"] if leaving else ():
        if row["id"] in leaving and row["keeps_data"]:
            raise InvalidArgumentError(
                f"{row['name']} cannot go: it has stopped replicas after a revert, so some events may have only one "
                f"copy; {SEE_RUNBOOK}"
            )


class _Command:
    """An operator command in progress."""

    def __init__(self, state: State, control: ControlPartition, client: Client, message: Operate, fail: Fail) -> None:
        self._state = state
        self._control = control
        self._client = client
        self._message = message
        self._fail = fail
        situation = current_situation(state)
        situation = replace(situation, copy_rate=situation.copy_rate or TRANSFER_RATE_ASSUMED)
        changes = changes_for(message.verb, message.arguments, situation)
        _check_leaving_nodes(state, changes)
        self._forecast = Forecast(situation, changes)
        self._remarks = remarks_on(message.verb, message.arguments, changes, situation)
        if message.verb in ("node remove", "node replace"):
            self._remarks += UserFiles(state).stale_server_lines(changes)
        self._forecast_done = False
        self._too_late = False

    def queue_step(self) -> None:
        """Queue the next step."""
        self._control.change(self._step, self._step_done)

    def _step(self) -> Sequence[Change]:
        """Advance the forecast, or return the changes, recomputed because the map may have changed meanwhile."""
        if self._control.map.level < feature_levels.OLDEST:  # No change may be logged before its feature level.
            return self._control.map.first_changes()
        if self._forecast.advance():
            return ()
        self._forecast_done = True
        self._too_late = self._state.now_us > self._message.deadline_us  # The operator may have given up.
        if self._message.dry_run or self._too_late:
            return ()
        return changes_for(self._message.verb, self._message.arguments, current_situation(self._state))

    def _step_done(self, code: Code, text: str) -> None:
        if code is not Code.OK:
            self._fail(code, text)
        elif not self._forecast_done:
            self.queue_step()
        elif self._too_late:
            self._fail(Code.DEADLINE_PAST, "the forecast took longer than the timeout; nothing was changed")
        else:
            result = {**self._forecast.result(), "map_index": self._state.cluster_map.index}
            answer = OperateDone(self._message.request, self._forecast.lines() + self._remarks, result)
            self._state.outbox.send(self._client, answer)
