"""Cluster formation: the handshake, bootstrap, joining, and the detection of clones, reverts and other clusters."""
