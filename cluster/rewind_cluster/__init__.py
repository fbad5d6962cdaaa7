"""Raft, and the formats and rules that nodes and clients share. `docs/internals/cluster.md` has an overview."""
