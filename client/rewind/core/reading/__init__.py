"""Paged reads, seeking, and reading buffered events again."""
