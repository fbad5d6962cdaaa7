"""Utilities for all layers: logging, metrics and the version."""
