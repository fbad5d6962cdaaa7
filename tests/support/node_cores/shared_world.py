"""A small world whose one client writes to two contexts: `team`, which tests limit, and `default`."""

from uuid import UUID

from node_cores.small_world import SmallWorld
from rewind import ANY, NewEvent
from rewind.calls.calls import Calls
from rewind.cli.cluster_operator import Operation, _operate
from rewind.core.appends.append import Append
from rewind.core.base import request_types
from rewind_cluster.columns import Events
from rewind_cluster.deletion.requests import DeletionRequest, Tombstone
from rewind_cluster.planning.limits import VERB

TIMEOUT_US = 10_000_000
SPREAD_US = 500_000  # All nodes know a limit and the sizes after this time.


class SharedWorld(SmallWorld):
    """Its methods that begin calls return them unfinished."""

    def __init__(self, **shape):
        super().__init__(keep_trace=False, elastic=True, **({"partitions": 1} | shape))
        self.bootstrap()
        self.other = self.clients[0].calls
        self.team = self.create("team")
        self.finish(self.write(), self.write(calls=self.other))

    def begun(self, call):
        self.clients[0].start(call)
        return call

    def result(self, call):
        self.finish(call)
        assert call.error is None, call.error
        return call.result

    def create(self, name):
        core = self.clients[0].core
        context = self.result(self.begun(request_types.create_context(name, TIMEOUT_US, ordered=False)))
        calls = Calls(core.routing, TIMEOUT_US)
        calls.open_context(context, core.cluster_id)
        return calls

    def limit(self, name="team", **texts):
        self.result(self.begun(_operate(Operation(VERB, {"name": name, **texts}), TIMEOUT_US, dry_run=False)))
        self.wait(SPREAD_US)

    def run_into_debt(self, seconds):
        self.limit(rate="10kB")
        self.result(self.write(size=10_000 * (seconds + 1)))

    def event(self, size=0):
        self.events += 1
        return NewEvent("Happened", bytes(size), id=UUID(int=self.events))

    def write(self, stream="s", *, size=0, calls=None, timeout=None):
        return self.begun((calls or self.team).append(stream, self.event(size), ANY, timeout))

    def delete(self, stream="s"):
        request = DeletionRequest(Tombstone.DELETED)
        events = Events(self.event().id.bytes, (request.tombstone.value,), (request.tombstone_data,), None)
        append = Append(((stream, ANY, events),), 0, self.team.partition_of(stream), self.team.origin, TIMEOUT_US)
        append.deletion = request
        return self.begun(append)

    def mark(self, value):
        return self.begun(self.team.append_many([], None, {"copied": value}))

    def seconds_for(self, *calls):
        """Return the simulated time until calls have ended."""
        began_us = self.now_us
        self.finish(*calls)
        return (self.now_us - began_us) / 1e6

    @property
    def state(self):
        """The state of the node that leads partition 1."""
        return self.leads(1).node.state

    @property
    def held(self):
        return self.leads(1).node.client_protocol.appends.held
