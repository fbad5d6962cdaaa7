"""A real Kubernetes on this machine, and an operator who follows the manual on it."""
