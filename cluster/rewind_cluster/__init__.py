"""Raft, and the formats and rules that Rewind's nodes and clients share. `cluster/README.md` has an overview."""
