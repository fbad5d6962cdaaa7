"""Raft: one replica's state machine, pure and deterministic. Entries are opaque to it; it knows no events.

A driver calls `raft.Raft`: messages and the time go in, and an `outbox.Output` comes out once per loop iteration.
"""
