"""Buffered copies of events, and the rule that keeps erased content from being handed out.

An event may be erased, deleted or expire while its copy waits in a buffer. So each copy has a lease, which ends
`COPY_AGE_MAX_US` after the copy was last known to be current. An event whose lease has ended is read again when its
turn comes. That needs nothing of the nodes but reads.

A feed's messages renew the lease of all its copies as long as nothing is deleted in the partition. So a slow subscriber
reads events again only after a deletion, or when it has no contact with an up-to-date replica.

- `rewind.core.reading.rereader`: leases, and reading events again.
- `buffer`: the rule for subscriptions.
- `read`: the rule for `read` and `read_all`.

The rule covers prefetched pages, receive buffers, merges, the history of shared feeds, and a member's window, where a
deleted event counts as acknowledged. Time in send queues and sockets counts, and so does a replica's lag, after which
events are read again from the leader.
"""
