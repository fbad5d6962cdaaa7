"""A replica of partition 0, the metadata log: contexts, nodes and their desired state, but no events.

Applying its log yields the cluster map, which every node holds. The map is small and rebuilt at each start.
"""

from collections.abc import Callable, Sequence
from typing import Any

from rewind_cluster.access.grants import gives_any_permission
from rewind_cluster.bootstrap import NODES_MAX
from rewind_cluster.cluster_map import ClusterMap, context_record, node_record, recovered_context_records
from rewind_cluster.control_records import Change
from rewind_cluster.entry import Entry
from rewind_cluster.errors import ClusterError, InvalidArgumentError
from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import (
    Code,
    ContextsAre,
    CreateContext,
    FindContext,
    ListContexts,
)
from rewind_cluster.protocol.nodes import NodeInfo
from rewind_node.network.clients import Client
from rewind_node.partition.applied.applying import apply_to_map
from rewind_node.partition.deletion.contexts import context_message
from rewind_node.partition.read_queue import PendingRead
from rewind_node.partition.replica import Leader, NodeServices, Replica

CREATING_MAX = 1000  # queued context creations; each takes a round trip and an fsync
CHANGING_MAX = 100  # queued changes of the map, mostly from operators

ChangeValidator = Callable[[], Sequence[Change]]
Reply = Callable[[Code, str], None]


class ControlPartition(Replica, Leader):
    """This node's replica of partition 0. Nearly all that it does is a leader's work, so it is its own `Leader`."""

    def __init__(self, node: NodeServices, cluster_map: ClusterMap) -> None:
        super().__init__(CONTROL, node)
        self.map = cluster_map
        self._outbox = node.outbox
        self._creating: list[tuple[Client, CreateContext]] = []
        self._proposed_name = ""  # the name of the last proposed context, which may be in the log
        self._nodes: list[NodeInfo] = []  # node records that wait to be logged
        self._changing: list[tuple[ChangeValidator, Reply]] = []
        self._pending_reply: Reply | None = None  # called when the last proposal is applied
        self._proposed_index = 0
        self.guard(self._replay)

    def _replay(self) -> None:
        log = self.raft.log
        index = 0
        while index < self.applied:
            self.store.fetch_log(CONTROL, index + 1)
            for entry in log.slice(index + 1, self.applied, 4 * 1024 * 1024):
                apply_to_map(self.map, entry)
                index = entry.index

    # Requests.

    def create(self, client: Client, message: CreateContext) -> bool:
        """Create a context, or find it; return False if this replica does not lead."""
        if not self.leading or self.raft.transferring:
            return False
        if message.name in self.map.context_numbers or self.applied < self.raft.log.last_index:
            # A later leader may have deleted a context that this log has, so a read-index round comes first.
            self._add_read(client, message, lambda: self._queue(client, message))
        else:
            self._queue(client, message)
        return True

    def _queue(self, client: Client, message: CreateContext) -> None:
        if len(self._creating) >= CREATING_MAX:
            text = "too many contexts are being created; retry later"
            self._outbox.fail(client, message.request, Code.OVERLOADED, text)
        else:
            self._creating.append((client, message))
            self.request_turn()

    def find(self, client: Client, message: FindContext) -> None:
        """Look up a context after a read-index round, and reply with it or with `CONTEXT_NOT_FOUND`."""

        def serve() -> None:
            number = self.map.context_numbers.get(message.name)
            if number is None:
                text = (
                    f"there is no context {message.name!r}; create it with: rewind context create {message.name} "
                    "(--ordered for one order over all its streams)"
                )
                self._outbox.fail(client, message.request, Code.CONTEXT_NOT_FOUND, text)
            else:
                self._send_context(client, message.request, number)

        self._add_read(client, message, serve)

    def list(self, client: Client, message: ListContexts) -> None:
        """Answer with all contexts in which the client has a permission."""
        self._add_read(client, message, lambda: self._outbox.send(client, listing(self.map, client, message)))

    def _add_read(
        self, client: Client, message: CreateContext | FindContext | ListContexts, serve: Callable[[], None]
    ) -> None:
        def fail(reason: str) -> None:
            self._outbox.fail(client, message.request, Code.NOT_READY, reason)

        read = PendingRead(0, message.deadline_us, lambda: not self.map.lacks_context_records, serve, fail)
        read.client = client
        if not self.add_fresh_read(read):
            self._outbox.fail(client, message.request, Code.OVERLOADED, "too many reads are waiting")

    def _send_context(self, client: Client, request: int, number: int) -> None:
        self._outbox.send(client, context_message(self.map, request, number))

    def learn_nodes(self, nodes: Sequence[NodeInfo]) -> None:
        """Queue the nodes that differ from the map; the leader logs them one at a time."""
        free_slots = max(0, NODES_MAX - len(self.map.nodes))
        new = [node for node in nodes if node.id not in self.map.nodes][:free_slots]
        self._nodes = [node for node in nodes if node.id in self.map.nodes] + new

    @property
    def idle(self) -> bool:
        """Whether this replica leads with nothing unapplied or queued, so that a change is proposed in this turn."""
        has_work = (
            self._creating or self._nodes or self._changing or self._pending_reply or self.map.lacks_context_records
        )
        return self.leading and not self.raft.transferring and not has_work and self.applied == self.raft.log.last_index

    def change(self, validate: ChangeValidator, reply: Reply) -> None:
        """Change the map in one entry, and report the result.

        `validate` is called once all earlier changes are applied. It returns the changes, possibly none, or raises
        `InvalidArgumentError`. `reply` is called once, possibly before this returns: with `OK` when the changes are
        committed and applied here, `INVALID` and the reason, `OVERLOADED`, `NOT_LEADER` if nothing was proposed, or
        `OPEN` if the leader has changed since the proposal. In that case the map shows later whether they took effect.
        """
        if not self.leading or self.raft.transferring:
            reply(Code.NOT_LEADER, "this node does not lead partition 0")
        elif len(self._changing) >= CHANGING_MAX:
            reply(Code.OVERLOADED, "too many changes of the cluster are waiting; retry later")
        else:
            self._changing.append((validate, reply))
            self.request_turn()

    # The `Replica` interface.

    def apply_entry(self, entry: Entry) -> None:
        """Bring the map up to date."""
        apply_to_map(self.map, entry)

    def lead(self) -> Leader:
        """Start accepting requests. None is proposed until the entries of earlier leaders are applied."""
        self._proposed_index = self.raft.log.last_index
        return self

    def resign(self) -> None:
        """Answer all pending requests; one that was already proposed may still be committed."""
        self._answer_existing()
        creating, self._creating = self._creating, []
        for client, message in creating:
            code = Code.OPEN if message.name == self._proposed_name else Code.NOT_LEADER
            self._outbox.fail(client, message.request, code, "partition 0 changed its leader")
        self._reply_to_change(Code.OPEN, "partition 0 changed its leader")
        changing, self._changing = self._changing, []
        for _, reply in changing:
            reply(Code.NOT_LEADER, "partition 0 changed its leader")

    def close_turn(self, wall_us: int) -> None:
        """Propose one change of the map at a time, so that each is validated after all earlier ones are applied."""
        if self.raft.transferring or self.applied < self._proposed_index:
            return
        self._answer_existing()
        self._reply_to_change(Code.OK, "")
        # After a recovery, data partitions may hold events of contexts whose records partition 0 has lost. Those get
        # names first, so that no new context takes one of their numbers. Lost deletions are logged again too.
        if self.map.lacks_context_records:
            self._propose(recovered_context_records(self.map), wall_us)
        elif self._creating:
            self._propose_context(wall_us)
        elif self._nodes:
            self._propose_node(wall_us)
        elif self._changing:
            self._propose_changes(wall_us)

    def _answer_existing(self) -> None:
        """Answer the queued creations whose context is in the map by now, whichever request has created it."""
        waiting: list[tuple[Client, CreateContext]] = []
        for client, message in self._creating:
            number = self.map.context_numbers.get(message.name)
            if number is None:
                waiting.append((client, message))
            elif (self.map.contexts[number].partition is not None) != message.ordered:
                kind = "ordered" if not message.ordered else "partitioned"
                text = f"the context {message.name!r} exists and is {kind}; choose another name"
                self._outbox.fail(client, message.request, Code.CONTEXT_EXISTS, text)
            else:
                self._send_context(client, message.request, number)
        self._creating = waiting

    def _propose_context(self, wall_us: int) -> None:
        client, message = self._creating[0]
        partition = self.map.partition_for_ordered() if message.ordered else None
        try:
            record = context_record(self.map, message.name, partition)
        except ClusterError as error:
            del self._creating[0]
            self._outbox.fail(client, message.request, Code.INVALID, str(error))
            return
        self._proposed_name = message.name
        self._propose(record, wall_us)

    def _propose_node(self, wall_us: int) -> None:
        node = self._nodes.pop(0)
        if self.map.nodes.get(node.id) != node:
            self._propose(node_record(node), wall_us)

    def _propose_changes(self, wall_us: int) -> None:
        validate, reply = self._changing.pop(0)
        try:
            changes = validate()
        except InvalidArgumentError as error:
            reply(Code.INVALID, str(error))
            return
        if changes:
            self._propose(self.map.body(*changes), wall_us)
            self._pending_reply = reply
        else:
            reply(Code.OK, "")

    def _reply_to_change(self, code: Code, text: str) -> None:
        reply, self._pending_reply = self._pending_reply, None
        if reply is not None:
            reply(code, text)

    def _propose(self, body: bytes, wall_us: int) -> None:
        timestamp = max(self.node.clock.read(wall_us), self.raft.log.last_timestamp + 1)
        entry = self.raft.propose(context=0, first_position=0, event_count=0, timestamp=timestamp, body=body)
        self._proposed_index = entry.index

    @property
    def wants_turn(self) -> bool:
        """Whether a proposal is waiting for the next turn."""
        has_work = bool(self._creating or self._nodes or self._changing or self._pending_reply)
        has_work = has_work and self.applied >= self._proposed_index
        return has_work and self.leading and not self.raft.transferring


def listing(cluster_map: ClusterMap, client: Client, message: ListContexts) -> ContextsAre:
    """Return the answer that lists the contexts in which a client has a permission."""
    # A row without retention is sent without its last two fields, which a `ContextRow` cannot be.
    rows: Any = [
        [context.number, context.name, context.partition, *cluster_map.retentions.get(context.number, ())[1:]]
        for context in cluster_map.contexts.values()
        if client.user is None or gives_any_permission(client.user.grants, context.name)
    ]
    return ContextsAre(message.request, rows)
