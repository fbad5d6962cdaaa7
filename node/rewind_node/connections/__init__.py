"""Connections to clients and other nodes as the core sees them: their state and their queues, without sockets."""
