"""The appends that a learner has been sent and not yet taken: so the receiver of a copy sets its pace, too.

To consensus they are messages that are still on their way. What is not taken is not acknowledged, so the leader stops
when the window of a copy is full. It sends more only to outrun a log that grows, and as much is then taken at once.
"""

from collections import deque

from rewind_cluster.raft.messages import Append, Envelope
from rewind_cluster.raft.options import RaftOptions
from rewind_cluster.raft.raft import Raft


class Backlog:
    """Stands before a learner's consensus core. `ends_copy`: it holds the rest of all that is committed."""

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
