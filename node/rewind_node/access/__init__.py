"""Access control: authorization of each message, user administration, and the status of keys and users."""
