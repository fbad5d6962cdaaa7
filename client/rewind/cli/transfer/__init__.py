"""`rewind import` and `rewind export`."""
