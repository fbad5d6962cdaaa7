"""General helpers that nodes and clients share: formatting, escaping for terminals, file checks, and DNS resolution."""
