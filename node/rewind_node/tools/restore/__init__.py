"""`rewind-node restore`: filling a data directory from a backup. `Restorer` does the work, on any store."""
