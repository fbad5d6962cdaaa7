"""A node's key material: the cluster key, its file, its use by clients, and the HTTP certificate."""
