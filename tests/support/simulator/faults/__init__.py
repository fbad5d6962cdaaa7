"""What goes wrong in a run. Begin with `kinds.py`, then `misfortunes.py`."""
