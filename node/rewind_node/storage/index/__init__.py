"""The index from streams and tags to log entries, as a tree of immutable segments."""
