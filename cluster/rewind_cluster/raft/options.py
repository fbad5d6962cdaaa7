"""Raft's timeouts and limits, each with the reason for its size."""

from dataclasses import dataclass

from rewind_cluster.errors import InvalidArgumentError

US_PER_MS = 1000
FOREVER_US = 1 << 63  # a time that never comes


@dataclass(frozen=True, slots=True)
class RaftOptions:
    """A replica's timeouts and pipelining limits. Safety depends on none of them."""

    election_timeout_ms: int = 1000  # waits are drawn from one to two of it; over any usual pause of a disk or process
    heartbeat_ms: int = 200  # five must be lost before a follower suspects its leader
    drop_delay_ms: int = 30  # maximum random wait after losing the leader's connection, to avoid split votes
    drop_repeat_ms: int = 50  # pre-vote retry interval after that: two attempts fit into a failover of 100 ms
    append_bytes_max: int = 1024 * 1024  # of entries per message: about a millisecond to check and to write
    probe_bytes_max: int = (
        4 * 1024
    )  # to a follower whose log is not known: heartbeats wait behind those of all partitions
    catch_up_bytes_max: int = 192 * 1024  # to a learner that catches up: what a store takes without holding up others
    catch_up_entries_max: int = 128  # in one such slice: small entries cost by their number, some 20 us each
    inflight_appends_max: int = 64  # unanswered messages per follower: more than a turn of the loop ever sends
    inflight_bytes_max: int = 4 * 1024 * 1024  # covers 20 ms of a 1.6 Gbit/s link, and is what the log keeps in memory

    def fills_catch_up_window(self, appends: int, size: int) -> bool:
        """Return whether this many appends and bytes in flight fill the window of a learner's regular catch-up.

        That is half the full window. The other half is reserved for outrunning a growing log.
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
