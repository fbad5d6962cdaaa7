"""The history checker: client histories, replica logs, and the guarantees that must hold between them."""
