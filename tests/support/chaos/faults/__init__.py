"""What is done to a run, by what it strikes. Begin with `kinds.py`."""
