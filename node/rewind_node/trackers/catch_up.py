"""Replica catch-up: a learner's backlog of appends, the transfer rate, and the sizes of logs."""

from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple

from rewind_cluster.errors import DamagedError
from rewind_cluster.raft.messages import Append, Envelope
from rewind_cluster.raft.options import RaftOptions
from rewind_cluster.raft.raft import Raft
from rewind_node.partition.replica import Replica

SMOOTHING = 4  # looks that count: reports and looks do not fall together

SAMPLES = 128  # entries read of a log, spread evenly over it
STRIDE = 47  # a prime, from one sample to the next
SAMPLES_BYTES_MAX = 512 * 1024  # fewer are read of a log of large ones: all partitions are looked at in one turn


class Backlog:
    """The appends that a learner has been sent and not yet taken: so the receiver of a copy sets its pace, too.

    To consensus they are messages that are still on their way. What is not taken is not acknowledged, so the leader
    stops when the window of a copy is full. It sends more only to outrun a log that grows, and as much is then taken at
    once.

    Stands before a learner's consensus core. `ends_copy`: it holds the rest of all that is committed.
    """

    def __init__(self, raft: Raft, options: RaftOptions) -> None:
        self.ends_copy = False
        self._raft = raft
        self._options = options
        self._appends: deque[tuple[Envelope, int, int]] = deque()  # each with its entries' number and bytes
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._appends)

    def step(self, envelope: Envelope, now_us: int) -> None:
        """Keep an append for later, and pass any other message on."""
        append = envelope.message
        if type(append) is not Append:
            self._raft.step(envelope, now_us)
            return
        while self._options.fills_copy_window(len(self._appends), self._bytes):
            self._take_next(now_us)
        size = sum([len(entry.data) for entry in append.entries])
        self._appends.append((envelope, len(append.entries), size))
        self._bytes += size
        self.ends_copy = append.prev_index + len(append.entries) >= append.commit

    def take_slice(self, now_us: int) -> None:
        """Pass the oldest append on, and those behind it that make one slice with it."""
        count, size = self._take_next(now_us)
        while self._appends:
            _, more, more_bytes = self._appends[0]
            count, size = count + more, size + more_bytes
            if count > self._options.copy_entries_max or size > self._options.copy_bytes_max:
                return
            self._take_next(now_us)

    def take_all(self, now_us: int) -> None:
        """Pass all appends on."""
        while self._appends:
            self._take_next(now_us)

    def _take_next(self, now_us: int) -> tuple[int, int]:
        envelope, count, size = self._appends.popleft()
        self._bytes -= size
        self._raft.step(envelope, now_us)
        return count, size


class Copy(NamedTuple):
    """How much of a log is there, and how many bytes the whole has."""

    percent: int
    size: int


class _Seen(NamedTuple):
    percent: int
    at_us: int


class TransferRate:
    """How fast replicas are copied, by what leaders tell once a second of how much is there: for the time that is left.

    Bytes a second of a copy, as the last ones went; 0 before the first.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._seen: dict[tuple[int, str], _Seen] = {}  # by partition and node, when more of it was last there

    def look(self, copied: Mapping[tuple[int, str], Copy], now_us: int) -> None:
        """Take in how far each copy is that is under way. That its log grows is no progress."""
        seen = {}
        for copy, (percent, size) in copied.items():
            before = self._seen.get(copy, _Seen(percent, now_us))
            if percent > before.percent:
                pace = (percent - before.percent) * size * 1_000_000 // (100 * (now_us - before.at_us))
                self.bytes_per_s += (pace - self.bytes_per_s) // SMOOTHING if self.bytes_per_s else pace
            seen[copy] = _Seen(percent, now_us) if percent != before.percent else before
        self._seen = seen


class Sizes:
    """How large the replicas of a node are: enough to see whether another node has room for them.

    What a replica has put into its log since it was loaded is counted. What it held before is estimated from some
    entries.

    Bytes of logs, by partition.
    """

    def __init__(self) -> None:
        self._before: dict[int, tuple[Replica, int]] = {}  # the replica in service, and what it held when it came

    def of(self, replica: Replica) -> int:
        """Return about how many bytes a replica's log holds."""
        known, before = self._before.get(replica.partition, (None, 0))
        if known is not replica:
            before = 0
            with suppress(DamagedError):  # the round over all logs meets it, too, and has it repaired
                before = max(0, _estimate(replica) - replica.logged_bytes)
            self._before[replica.partition] = replica, before
        return before + replica.logged_bytes


def _estimate(replica: Replica) -> int:
    last = replica.applied  # what is beyond it may be in memory only
    size = read = 0
    for index in sample_of(last):
        size += len(replica.store.entry(replica.partition, index))
        read += 1
        if size >= SAMPLES_BYTES_MAX:
            break
    return size * last // read if read else 0


def sample_of(last: int) -> list[int]:
    """Return indexes of a log's entries, spread evenly over it, and so are the first few of them."""
    count = min(last, SAMPLES)
    step = STRIDE if count % STRIDE else 1
    return [1 + number * step % count * last // count for number in range(count)]
