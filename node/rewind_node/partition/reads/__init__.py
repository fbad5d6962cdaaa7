"""Reads of streams and of ranges of positions from the applied state."""
