"""The connections to all nodes: dialling, routing, and requests that wait for a suitable node."""
