"""A node's configuration: options, addresses, and files that are read again when they change."""
