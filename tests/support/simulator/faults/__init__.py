"""Fault injection. Begin with `kinds.py`, then `fault_actions.py`."""
