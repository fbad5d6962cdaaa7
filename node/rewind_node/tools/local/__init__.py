"""Clusters on one machine, for development and the demonstration."""
