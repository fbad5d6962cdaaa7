"""The core without I/O: `Node`, the protocols that dispatch its messages, and the owner of its replicas."""
