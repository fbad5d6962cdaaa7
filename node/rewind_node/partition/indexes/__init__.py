"""The indexes from streams, positions and tags to the log, and the table of deletions."""
