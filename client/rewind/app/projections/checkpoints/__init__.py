"""Checkpoints of projections: where they are stored, how they are locked and read, and where a batch may end."""
