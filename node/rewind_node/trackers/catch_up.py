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

SMOOTHING = 4  # measurements in the moving average, because reports and polls are not synchronized

SAMPLES = 128  # entries read of a log, spread evenly over it
STRIDE = 47  # a prime, from one sample to the next
SAMPLES_BYTES_MAX = 512 * 1024  # limits the samples of large entries, because one turn samples all partitions


class Backlog:
    """A learner's queue of received appends, by which the receiver also throttles a catch-up.

    To Raft they are messages still in flight. Queued appends are not acknowledged, so the leader stops when its
    catch-up window is full. It sends more only to outrun a growing log, and the excess is then processed at once.

    The queue sits in front of the learner's Raft core. `ends_copy`: it holds the last of the committed entries.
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
        while self._options.fills_catch_up_window(len(self._appends), self._bytes):
            self._take_next(now_us)
        size = sum([len(entry.data) for entry in append.entries])
        self._appends.append((envelope, len(append.entries), size))
        self._bytes += size
        self.ends_copy = append.prev_index + len(append.entries) >= append.commit

    def deliver_slice(self, now_us: int) -> None:
        """Pass the oldest append on, and those behind it that make one slice with it."""
        count, size = self._take_next(now_us)
        while self._appends:
            _, more, more_bytes = self._appends[0]
            count, size = count + more, size + more_bytes
            if count > self._options.catch_up_entries_max or size > self._options.catch_up_bytes_max:
                return
            self._take_next(now_us)

    def deliver_all(self, now_us: int) -> None:
        """Pass all appends on."""
        while self._appends:
            self._take_next(now_us)

    def _take_next(self, now_us: int) -> tuple[int, int]:
        envelope, count, size = self._appends.popleft()
        self._bytes -= size
        self._raft.step(envelope, now_us)
        return count, size


class Copy(NamedTuple):
    """The progress of a catch-up: the percentage of the log that has arrived, and the log's size in bytes."""

    percent: int
    size: int


class _Seen(NamedTuple):
    percent: int
    at_us: int


class TransferRate:
    """The rate of replica catch-up, from the progress that leaders report each second, for estimates of time left.

    `bytes_per_s` is the recent average of one catch-up, and 0 before the first.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0
        self._seen: dict[tuple[int, str], _Seen] = {}  # by partition and node, when its percentage last changed

    def record(self, copied: Mapping[tuple[int, str], Copy], now_us: int) -> None:
        """Record the progress of each running catch-up. Growth of the log does not count as progress."""
        seen = {}
        for copy, (percent, size) in copied.items():
            before = self._seen.get(copy, _Seen(percent, now_us))
            if percent > before.percent:
                pace = (percent - before.percent) * size * 1_000_000 // (100 * (now_us - before.at_us))
                self.bytes_per_s += (pace - self.bytes_per_s) // SMOOTHING if self.bytes_per_s else pace
            seen[copy] = _Seen(percent, now_us) if percent != before.percent else before
        self._seen = seen


class Sizes:
    """The log sizes of a node's replicas in bytes, exact enough to decide whether another node has space for them.

    Bytes logged since a replica was loaded are counted. Earlier ones are estimated from a sample of entries.
    """

    def __init__(self) -> None:
        self._before: dict[int, tuple[Replica, int]] = {}  # the replica in service, and its size when it was loaded

    def of(self, replica: Replica) -> int:
        """Return about how many bytes a replica's log holds."""
        known, before = self._before.get(replica.partition, (None, 0))
        if known is not replica:
            before = 0
            with suppress(DamagedError):  # the scrub finds the corruption too, and starts the repair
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
