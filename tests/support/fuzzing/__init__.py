"""Shared settings, strategies and fixtures of the tests in `tests/fuzz`."""
