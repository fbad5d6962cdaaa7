"""A node's key material: the cluster key, its file, and the HTTP certificate."""
