"""The maintenance scenarios of `catch_up.py` and `replace.py`, and their measurements under a steady load."""
