"""Nodes and servers as real processes, load for them, and a record of what their clients saw."""
