"""Ways to drive the client in tests: its core without sockets, both stores, and backups on a model."""
