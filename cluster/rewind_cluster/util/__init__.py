"""General helpers that nodes and clients share: formatting, escaping for terminals, and DNS resolution."""
