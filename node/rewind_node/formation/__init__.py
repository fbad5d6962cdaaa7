"""Cluster formation: bootstrap, joining, peer discovery, and the detection of clones and other clusters."""
