"""Who comes in and may do what: the key file, the handshake, the check of each message, users, and what is told."""
