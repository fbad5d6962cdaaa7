"""The parts of `large_store.py`."""
