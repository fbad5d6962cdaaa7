"""Clusters of the real node core on simulated time, network and disk."""
