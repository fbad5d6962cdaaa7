"""Log reads for backups: the queue of `ReadLog` requests.

The throttle, which limits the share of a busy node's time that background work takes, serves one request at a time.
Any replica serves them, but only with entries that it knows to be committed.
"""

from typing import ClassVar, NamedTuple

from rewind_cluster.names import CONTROL
from rewind_cluster.protocol.client_messages import Code, LogIs, ReadLog
from rewind_node.network.clients import Client
from rewind_node.partition.replica import Replica
from rewind_node.state import State

RESPONSE_BYTES_MAX = 1024 * 1024  # This takes about 2 ms to read and verify. A larger entry is sent alone.
READS_MAX = 64  # A backup keeps eight requests in flight, so this allows for several backups at once.


class _Read(NamedTuple):
    client: Client
    message: ReadLog


class LogReads:
    """The `ReadLog` requests that wait at one node: for the throttle, a commit, the disk, or a congested client."""

    needs_commit: ClassVar[bool] = False

    def __init__(self, state: State) -> None:
        self._state = state
        self._reads: list[_Read] = []
        self._fetching: list[_Read] = []  # These of them have found their entries missing from the page cache.

    @property
    def is_active(self) -> bool:
        """Whether a read is waiting."""
        return bool(self._reads)

    def add(self, client: Client, message: ReadLog) -> None:
        """Queue a request, or refuse it."""
        read = _Read(client, message)
        if not 1 <= message.first <= message.last:
            self._fail(read, Code.INVALID, f"{message.first} to {message.last} is not a range of log indexes")
        elif len(self._reads) >= READS_MAX:
            self._fail(read, Code.OVERLOADED, f"{READS_MAX} log reads wait at this node: run fewer backups at once")
        else:
            self._reads.append(read)

    @property
    def is_due(self) -> bool:
        """Whether a request can be answered now."""
        return any(map(self._can_answer, self._reads))

    def resume(self) -> None:
        """Let the requests that wait for the disk try again."""
        self._fetching.clear()

    def work(self, *, wait: bool) -> bool:
        """Answer the oldest request that can be answered, and return whether there was one."""
        read = None if wait else next(filter(self._can_answer, self._reads), None)
        if read is None:
            return False
        self._reads.remove(read)
        self._fetching = [each for each in self._fetching if each is not read]
        state, message = self._state, read.message
        replica = state.replicas.get(message.partition)
        if replica is None:
            code = Code.DAMAGED if message.partition in state.repairs else Code.NOT_READY
            self._fail(read, code, "no intact replica of the partition is here")
        elif replica.raft.commit < message.first:
            self._fail(read, Code.NOT_READY, f"this replica does not know yet that entry {message.first} is committed")
        elif read.client.route in state.outbox.congested:
            self._fail(read, Code.NOT_READY, "the client has not read the earlier replies yet")
        elif replica.damage is not None or not replica.guard(self._send, read, replica):
            self._fail(read, Code.DAMAGED, f"this replica is under repair: {replica.damage}")
        return True

    def _can_answer(self, read: _Read) -> bool:
        """Return whether the first entry is committed here, or waiting for that is pointless.

        A request's deadline ends only its wait for a lagging replica or a congested client. A request that the throttle
        has delayed is still served after its deadline, because under a tight throttle every retry would be late too.
        """
        state, message = self._state, read.message
        if read.client.route in state.outbox.congested:
            return state.now_us > message.deadline_us
        if read in self._fetching and state.store.engine.cache.waits:
            return False
        replica = state.replicas.get(message.partition)
        return replica is None or replica.raft.commit >= message.first or state.now_us > message.deadline_us

    def _send(self, read: _Read, replica: Replica) -> None:
        state, message, commit = self._state, read.message, replica.raft.commit
        assert state.bootstrap_record is not None
        entries = replica.raft.log.slice(message.first, min(message.last, commit), RESPONSE_BYTES_MAX, waits=False)
        if not entries:
            self._reads.append(read)
            self._fetching.append(read)
            return
        # `slice` cuts a gap (one entry that replaces several compacted ones) to begin at `first`. A backup needs the
        # whole gap, to compare it with the history that it has.
        if entries[0].is_trimmed:
            entries[0] = replica.raft.log.entry(message.first)
        bootstrap_record = state.bootstrap_record.pack() if message.partition == CONTROL else b""
        response = LogIs(message.request, entries[-1].index, bootstrap_record)
        state.outbox.send(read.client, response, b"".join([entry.data for entry in entries]))

    def _fail(self, read: _Read, code: Code, text: str) -> None:
        self._state.outbox.fail(read.client, read.message.request, code, text)
