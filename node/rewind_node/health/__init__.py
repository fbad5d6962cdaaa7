"""Health: reports between nodes, readiness, the status document, and whether the cluster can lose any one node."""
