"""A node's storage: ordered tables, the log, and indexes as bytes. It knows nothing of the partitions' rules."""
