"""Health: whether this node is ready, and whether the cluster can lose any one node."""
