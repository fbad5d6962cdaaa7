"""Raft: one replica's state machine, pure and deterministic. Entries are opaque to it; it knows no events.

The *driver* is the code that does a replica's I/O: the node, or a test. It passes messages and the time to `raft.Raft`,
and takes an `outbox.Output` once per loop iteration. Each partition is one Raft group.
"""
