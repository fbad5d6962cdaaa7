"""Code that all of storage uses: the interface of tables, the layout of their rows, and errors."""
