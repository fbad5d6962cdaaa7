"""The monitor of bulk links, which have no heartbeats: it closes those that are unused, and those that are lost.

A proxy or a firewall can forget a connection without telling either end. So a bulk link exists only while it is needed.
A partition returns to the main link once its appends have been small for a while and none is in flight, and the link
closes after its last partition.

A link is *stalled* while a follower answers heartbeats on the main link, but nothing shows that the bulk link moves:
no append is acknowledged, no hello is answered, and the kernel gets no more of its backlog through. Such a link is
given up after a timeout. A proxy's buffers can hide the progress of a slow link, so the next one gets twice the time,
but no more than a very slow link would need for all that was sent on it.

Links are checked once a second. After a link is given up, the leader probes the follower and sends the entries again.
Once all large appends have arrived, the timeout becomes twice the longest stall that the link has survived, and at
least 4 s.
"""

from collections.abc import Callable

from rewind_cluster.raft.progress import Progress
from rewind_node.network.peers import BULK_BYTES, STALL_TIMEOUT_S, BulkLink, Link, Peers

IDLE_S = 5  # far less than proxies allow an idle connection, and far more than a new one takes
STALL_TIMEOUT_MAX_S = 300  # the largest append takes a quarter of this at 1 Mbit/s
SLOWEST_DELAY_S, SLOWEST_BYTES_PER_S = 16, 8000  # A link that is slower still cannot be told from a lost one.

# Returns the progress of a node's replica of a partition, if this node leads it.
FindProgress = Callable[[int, str], Progress | None]


class BulkMonitor:
    """The monitor of one node's bulk links. It counts its checks as seconds, so its own pauses do not count."""

    def __init__(self, peers: Peers, find_progress: FindProgress, hello: Callable[[Link], None]) -> None:
        self._peers = peers
        self._find_progress = find_progress
        self._hello = hello
        self._checked_us = 0

    def check(self, now_us: int) -> list[Link]:
        """Close what is unused or lost, and return the main links of the lost ones. Call it once a second."""
        lost = []
        for link in list(self._peers.links.values()):
            if (bulk := link.bulk) is None:
                continue
            found = {partition: self._find_progress(partition, link.last_node_id) for partition in bulk.partitions}
            followers = {partition: progress for partition, progress in found.items() if progress is not None}
            self._time_stall(bulk, followers)
            _release_partitions(bulk, followers)
            if bulk.stalled_s >= min(link.stall_timeout_s, SLOWEST_DELAY_S + bulk.sent_bytes // SLOWEST_BYTES_PER_S):
                link.stall_timeout_s = min(2 * link.stall_timeout_s, STALL_TIMEOUT_MAX_S)
                self._peers.close_bulk(link)
                lost.append(link)
                continue
            if not bulk.stalled_s and all(each.inflight_bytes < BULK_BYTES for each in followers.values()):
                # All that was large has arrived, so it is known how long this link may seem to stand still.
                link.stall_timeout_s = min(max(STALL_TIMEOUT_S, 2 * bulk.longest_stall_s), STALL_TIMEOUT_MAX_S)
            if not bulk.partitions:
                self._peers.close_unused_bulk(link)
        self._checked_us = now_us
        return lost

    def _time_stall(self, bulk: BulkLink, followers: dict[int, Progress]) -> None:
        """Count another second of a stall, or end it."""
        awaited = [(followers[partition], match) for partition, match in bulk.awaited.items() if partition in followers]
        traffic = self._peers.traffic(bulk.address)
        has_moved = (
            bulk.welcomes != bulk.welcomes_checked
            or any(progress.match > match for progress, match in awaited)
            or (traffic is not None and traffic.is_draining(bulk.traffic))
        )
        if has_moved or not awaited or bulk.node is None:  # Without a handshake, `send_bulk` uses the main link.
            bulk.longest_stall_s, bulk.stalled_s = max(bulk.longest_stall_s, bulk.stalled_s), 0
        elif any(progress.heard_us > self._checked_us for progress, _ in awaited):
            bulk.stalled_s += 1
            if bulk.stalled_s == 1:
                self._hello(bulk)  # A throttled learner answers this at once, although it lets appends wait.
        bulk.awaited = {partition: progress.match for partition, progress in followers.items() if progress.inflight}
        bulk.welcomes_checked, bulk.traffic = bulk.welcomes, traffic or bulk.traffic


def _release_partitions(bulk: BulkLink, followers: dict[int, Progress]) -> None:
    """Return the partitions that no longer need a bulk link to the main link, where nothing can overtake them."""
    for partition, small_s in list(bulk.partitions.items()):
        progress = followers.get(partition)
        if small_s < IDLE_S or (progress is not None and progress.inflight):
            bulk.partitions[partition] = small_s + 1
        else:
            del bulk.partitions[partition]
