"""The faults of a chaos run, grouped by their target. Begin with `kinds.py`."""
