"""Raft's timeouts and limits, each with the reason for its size.

An *append* here is Raft's AppendEntries message, not a client's append. A follower's *window* is the limit on its
unacknowledged appends and bytes.
"""

from dataclasses import dataclass

from rewind_cluster.errors import InvalidArgumentError

US_PER_MS = 1000
FOREVER_US = 1 << 63  # A time that is never reached.


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """A replica's timeouts and pipelining limits. Safety depends on none of them."""

    # The minimum; each timeout is random, up to twice this. It exceeds any usual pause of a disk or a process.
    election_timeout_ms: int = 1000
    # Five heartbeats must be lost before a follower suspects its leader.
    heartbeat_ms: int = 200
    # A follower whose connection to the leader drops campaigns after a random wait up to this, to avoid split votes.
    drop_delay_ms: int = 30
    # The interval of pre-votes after that wait. Two attempts fit into a failover of 100 ms.
    drop_repeat_ms: int = 50
    # The size of the entries in one append. They take about a millisecond to verify and write.
    append_bytes_max: int = 1024 * 1024
    # A *probe* goes to a follower whose log is unknown. It is small: heartbeats queue behind all partitions' probes.
    probe_bytes_max: int = 4 * 1024
    # A learner catches up in slices, one append each: as much as its node can store without delaying other partitions.
    catch_up_bytes_max: int = 192 * 1024
    # Entries in such a slice are limited too, because even a small one costs some 10 us.
    catch_up_entries_max: int = 256
    # Unacknowledged appends per follower: more than one loop iteration ever sends.
    inflight_appends_max: int = 64
    # Unacknowledged bytes per follower. This covers 20 ms of a 1.6 Gbit/s link, and equals the log's cache.
    inflight_bytes_max: int = 4 * 1024 * 1024

    def fills_catch_up_window(self, appends: int, size: int) -> bool:
        """Return whether this many appends and bytes in flight leave no room for a learner's next slice.

        Slices may fill half of the window. The other half is reserved for the extra appends that are sent while the log
        grows, so that the learner gains on it even if its catch-up is throttled.
        """
        return 2 * appends >= self.inflight_appends_max or 2 * size >= self.inflight_bytes_max

    def __post_init__(self) -> None:
        if not 0 < self.heartbeat_ms < self.election_timeout_ms:
            raise InvalidArgumentError(
                f"an election timeout of {self.election_timeout_ms} ms is not longer than "
                f"a heartbeat interval of {self.heartbeat_ms} ms"
            )
        if self.drop_delay_ms < 0 or self.drop_repeat_ms <= 0:
            raise InvalidArgumentError("the waits after a dropped connection must not be negative, the repeat not 0")
        sizes = (self.append_bytes_max, self.probe_bytes_max, self.catch_up_bytes_max, self.catch_up_entries_max)
        if min(*sizes, self.inflight_appends_max, self.inflight_bytes_max) <= 0:
            raise InvalidArgumentError("the limits of appends must be positive")
