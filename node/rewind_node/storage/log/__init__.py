"""The store: the partitions' logs and states, on any engine."""
