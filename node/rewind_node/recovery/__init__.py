"""Disaster recovery: the offline preparation of a data directory, and its logs' way into a new cluster."""
