"""Who may come in and do what: keys, users, grants and tokens, as nodes and clients agree on them."""
