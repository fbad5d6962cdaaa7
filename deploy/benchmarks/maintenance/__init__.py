"""The maintenance scenarios of `replace.py` and `retention.py`, and their measurements under a steady load."""
