"""Partition replicas: applying the log, the applied state, and serving appends and reads."""
