"""Backup files, their chains, and the repositories that hold them. `docs/design/backup-format.md` has the format."""
