"""Disaster recovery: preparing a stopped node's data directory, and taking its logs over into a new cluster."""
