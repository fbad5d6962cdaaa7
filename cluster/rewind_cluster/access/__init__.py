"""Authentication and authorization data that nodes and clients share: keys, users, grants and tokens."""
