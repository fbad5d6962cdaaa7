"""Fault injection. Begin with `kinds.py`, then `misfortunes.py`."""
