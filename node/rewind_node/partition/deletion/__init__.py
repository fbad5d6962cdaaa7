"""Deleted contexts, retention, and the compaction that removes deleted data from the log."""
