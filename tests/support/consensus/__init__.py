"""Raft groups and the controller, without nodes around them."""
