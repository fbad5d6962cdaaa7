"""Backup files, their chains, and the repositories that hold them. `cluster/BACKUP_FORMAT.md` specifies the format."""
