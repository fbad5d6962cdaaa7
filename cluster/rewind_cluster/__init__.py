"""Raft, and the formats and rules that nodes and clients share. `docs/design/cluster.md` has an overview."""
