"""What was measured, as documents: prose, tables and charts."""
