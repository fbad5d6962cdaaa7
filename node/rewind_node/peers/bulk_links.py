"""What passes on a second connection to a node, so that nothing urgent queues behind it.

A leader's appends may take longer on a slow line than a follower waits before it doubts its leader, or than a silent
connection is believed in. So once much is under way to a follower, its appends pass on a bulk link, which may be busy
for minutes; heartbeats, votes and answers stay on the link beside it, which tells within moments whether the node is
there.

A follower refuses entries that overtake those before them, and is sent them again. So a partition's entries stay on the
bulk link for as long as that lives, empty appends between them too. Only probes pass beside it: one is under way at a
time, and it is small.
"""

from rewind_cluster.raft.messages import Envelope
from rewind_cluster.raft.progress import PROBE
from rewind_cluster.raft.raft import Raft
from rewind_node.clients.clients import Frames
from rewind_node.peers.peers import BulkLink, Link, Peers

BULK_BYTES = 256 * 1024  # under way to one follower: a fifth of a second at 10 Mbit/s; a busy leader gets there too
PATIENCE_US = 2_000_000  # for a bulk link to come up: then the other link has to do


def choose_link(peers: Peers, link: Link, raft: Raft, envelope: Envelope) -> Link:
    """Return the link on which an `Append` to the node behind `link` passes: that one, or the bulk link beside it."""
    progress = raft.progress(envelope.to)
    if progress is None or progress.state is PROBE:
        return link
    bulk = link.bulk
    if bulk is not None and envelope.partition in bulk.partitions:
        return bulk
    if progress.inflight_bytes < BULK_BYTES:
        return link
    bulk = bulk or peers.open_bulk(link)
    bulk.partitions.add(envelope.partition)
    return bulk


def send_bulk(peers: Peers, bulk: BulkLink, frames: Frames, now_us: int) -> None:
    """Queue a message for a bulk link, or keep it until that is up.

    Where that takes too long, all goes to the link beside it. No timer is needed: a leader that waits for an answer
    asks again with each heartbeat, and its empty append comes by here.
    """
    if bulk.node is not None:
        peers.to_links.append((bulk.address, frames))
        return
    bulk.waiting.append(frames)
    if bulk.waits_since_us is None:
        bulk.waits_since_us = now_us
    elif now_us - bulk.waits_since_us >= PATIENCE_US:
        assert bulk.beside is not None
        peers.to_links += [(bulk.beside.address, waiting) for waiting in bulk.waiting]
        bulk.waiting.clear()
