"""The clients of a run: their machines, what they do, and what is recorded of it. Begin with `workload.py`."""
