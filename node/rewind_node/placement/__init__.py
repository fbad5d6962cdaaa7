"""Replica placement: a node's reports, the controller's decisions, and the reconfiguration of Raft groups."""
