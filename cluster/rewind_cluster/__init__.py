"""Raft, and the formats and rules that Rewind's nodes and clients share. `docs/internals/cluster.md` has an overview."""
