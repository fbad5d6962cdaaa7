"""What `catch_up.py` and `replace.py` do to a cluster under a steady load, and how they watch it."""
