"""Backup files, their chains, and the repositories that hold them. `docs/internals/backup-format.md` has the format."""
