"""Deletion, retention and erasure: the log records, and the events that readers get in place of deleted ones."""
