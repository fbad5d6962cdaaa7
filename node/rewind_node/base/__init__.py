"""Utilities for all layers: exit codes, logging, metrics and the version."""
