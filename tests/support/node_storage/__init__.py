"""Storage engines under test, and hand-built contents for them."""
