"""A year in the simulator: busy minutes in which nodes, clients, contexts and groups come and go, with days between.

Only the wall clocks jump. A jump of the monotonic clocks would cause elections, and a new leader would hide what the
old one has accumulated. The first node is never restarted.
"""

from collections.abc import Callable
from datetime import timedelta
from random import Random
from typing import Any
from unittest.mock import patch

from call_counts import counting_calls
from node_cores.small_world import SmallWorld

from rewind.calls.calls import Calls
from rewind.calls.deleting import StreamDeletion, delete_request
from rewind.core.base import request_types
from rewind.core.base.requests import Call
from rewind.events import ANY, NewEvent
from rewind_cluster.clock import microseconds
from rewind_cluster.control_records import Change, ContextLimits
from rewind_cluster.names import CONTROL
from rewind_cluster.planning.operations import changes_for
from rewind_cluster.protocol.client_messages import Code, Failed, ReadStream
from rewind_cluster.protocol.group_messages import AttendGroup, ClaimGroup, DeleteGroup, SettleGroup
from rewind_node.health.status import status
from rewind_node.maintenance.deletion_progress import pending_since
from rewind_node.partition.read_replies import CHUNK_BYTES_MAX, CHUNK_EVENTS_MAX, ReadReplies
from rewind_node.placement.controller import current_situation
from simulator.clients.client_machine import CALL_TIMEOUT_US
from simulator.host import Host

DAY_US = 86_400_000_000
WEEK_US = 7 * DAY_US
PERIODS = 20
PERIOD_US = 365 * DAY_US // PERIODS
POLL_US = 250_000  # A status is too slow to be built more often.
REPORTS_US = 1_500_000  # By then each node has the others' clocks.


class Year(SmallWorld):
    """Three nodes with the default settings. `departed` has the IDs and names of all that has left."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, keep_trace=False, elastic=True, ntp=True)
        self.departed: set[str] = set()
        self.periods = 0
        self._choices = Random(seed)
        self.turn_listeners.clear()  # The checkers of deletion runs take quadratic time in the length of the history.
        self.bootstrap()
        self._wait_until_well()

    def run_period(self) -> None:
        """Run the next twentieth of the year, which has two busy minutes less than a week apart."""
        self.periods += 1
        first_us, second_us = (self._choices.randrange(DAY_US, WEEK_US * 3 // 4) for _ in range(2))
        self._visit(f"early-{self.periods}")
        self._skip(first_us)
        self._replace_disk() if self.periods % 2 else self._add_and_remove_node()
        self._visit(f"late-{self.periods}")
        self._skip(second_us)
        self._skip(PERIOD_US - first_us - second_us)

    def calls_of_a_read(self, *, is_cached: bool) -> int:
        """Add to a stream that lives all year, and return the calls with which its leader serves a command's read.

        A node reads in another way if the stream `is_cached` there.
        """
        stream = "cached" if is_cached else "uncached"
        calls, serve, counts = self.clients[0].calls, ReadReplies.serve, []
        partition = calls.partition_of(stream)

        def read(after: int | None) -> None:
            self._ask(ReadStream, partition, calls.origin.context, stream, after, *limits)

        def counted(*arguments: Any) -> None:
            with counting_calls() as made:
                serve(*arguments)
            counts.append(len(made))

        limits = CHUNK_EVENTS_MAX, CHUNK_BYTES_MAX, False, True, 0
        version = self._call(calls.append(stream, [NewEvent("Moved", b"{}") for _ in range(3)], ANY, None)).version
        replica = self.leads(partition).node.state.replicas[partition]
        index = replica.raft.commit
        self.until(lambda: replica.checkpointed >= index)  # Until then, the read would find its events in memory.
        if is_cached:
            read(None)
        with patch.object(ReadReplies, "serve", counted):
            read(version - 2)
        return counts[-1]

    def _skip(self, us: int) -> None:
        """Set all wall clocks forward. All must become well, with a `gone_before` that is at most a week old."""
        for host in self.hosts:
            host.clock.jump_us += us
        self.wait(REPORTS_US)
        self.until(self._deletions_are_in_time, poll_us=POLL_US)
        self._wait_until_well()

    def _deletions_are_in_time(self) -> bool:
        oldest_us = self.hosts[0].clock.wall_us(self.now_us) - WEEK_US
        if not self.serves():
            return False
        states = {partition: self.leads(partition).node.state for partition in self.clients[0].calls.partitions}
        pending = (pending_since(state, state.replicas[partition]) for partition, state in states.items())
        return all(microseconds(since) >= oldest_us for since in pending if since)

    def _wait_until_well(self) -> None:
        def is_well() -> bool:
            running = {host.node_id: host.node.state for host in self.hosts if host.node}
            if not all(state.map and state.map.nodes.keys() == running.keys() for state in running.values()):
                return False
            return all(each["well"] and not each["work"] for each in map(status, running.values())) and self.serves()

        self.until(is_well, poll_us=POLL_US)

    # Nodes.

    def _replace_disk(self) -> None:
        host = self._choices.choice(self.hosts[1:3])
        self.departed.add(host.node_id)
        host.crash()
        host.wipe()
        host.start()
        self._wait_until_well()

    def _add_and_remove_node(self) -> None:
        host = Host(self, len(self.hosts) + len(self.clients), f"added-{self.periods}", is_seed=False)
        host.clock.jump_us = self.hosts[0].clock.jump_us
        self.hosts.append(host)
        host.start()
        self._wait_until_well()
        self.departed |= {host.node_id, host.name, host.address, host.peer_address}
        arguments = {"node": host.name}
        self._change(lambda: changes_for("node remove", arguments, current_situation(self.leads(0).node.state)))
        self.until(lambda: not host.up)
        self._wait_until_well()

    def _change(self, changes: Callable[[], list[Change]]) -> None:
        answers = []
        self.until(lambda: self.leader(CONTROL) and not self.leads(CONTROL).busy)
        host = self.leads(CONTROL)
        host.operate(lambda: host.node.state.control.change(changes, lambda *answer: answers.append(answer)))
        self.until(lambda: answers)
        assert answers == [(Code.OK, "")], answers

    # Clients.

    def _visit(self, name: str) -> None:
        """Let a new client use a context, groups and a stream of this name, and delete them."""
        client = self.clients[0]
        client.restart()
        client.connect()
        self.until(self.serves)
        context = self._call(client.calls.create_context(name, False, None))
        self._call(next(client.calls.set_retention(name, timedelta(days=30), 1000, None)))
        self._change(lambda: [ContextLimits(name, 10**9, 10**9)])
        tenant = Calls(client.core.routing, CALL_TIMEOUT_US)
        tenant.open_context(context, client.core.cluster_id)
        for partition in tenant.partitions:
            self._consume(tenant, partition, name)
            self._consume(client.calls, partition, name)
            self._ask(DeleteGroup, partition, client.calls.origin.context, name)
        stream = self.stream_in(self._choices.choice(tenant.partitions))
        deletion = next(StreamDeletion(client.calls, stream, delete_request(), ANY, True, None).steps())
        self._call(deletion)
        self._call(request_types.delete_context(context, CALL_TIMEOUT_US))
        self._change(lambda: [ContextLimits(name)])
        self.departed.add(name)
        self.wait(REPORTS_US)

    def _consume(self, calls: Calls, partition: int, group: str) -> None:
        """Append an event, and settle it as a member of a group who then vanishes."""
        event = NewEvent("Happened", self._choices.randbytes(16), tags=["kind:visit"])
        result = self._call(calls.append(self.stream_in(partition), event, ANY, None))
        member, where = self._choices.randbytes(16), (partition, calls.origin.context, group)
        self._ask(AttendGroup, calls.partition_of(group), *where[1:], member, group, [], False)
        epoch = self._ask(ClaimGroup, *where, member, result.position - 1, 5).epoch
        seen = {"seen_position": result.position, "seen_timestamp": result.timestamp}
        self._ask(SettleGroup, *where, epoch, [(result.position, result.position)], [], [], [], True, **seen)

    def _call(self, call: Call) -> Any:
        done = []
        self.clients[0].on_done(call, done.append)
        self.clients[0].start(call)
        self.until(lambda: done)
        assert call.error is None, call.error
        return call.result

    def _ask(self, kind: type, partition: int, *fields: object, **named: int) -> Any:
        """Send a request to a partition's leader, on a connection of its own, until it succeeds."""
        answers, give_up_us = [], self.now_us + CALL_TIMEOUT_US
        while not answers or isinstance(answers[0], Failed | None):
            assert self.now_us < give_up_us, answers
            answers.clear()
            self.until(self.serves)
            host = self.leads(partition)
            message = kind(1, partition, *fields, host.monotonic_us + CALL_TIMEOUT_US, **named)
            self.clients[0].ask_node(host, message, lambda answer, _: answers.append(answer))
            self.until(lambda: answers)
        return answers[0]
