"""General helpers of nodes and clients: formatting, escaping for terminals, checks of files and extras, and DNS."""
