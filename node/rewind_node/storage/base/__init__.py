"""What all of storage shares: the interface of tables, the layout of their rows, and errors."""
