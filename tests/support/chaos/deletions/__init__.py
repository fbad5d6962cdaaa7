"""Deletions, retention and backups in a chaos run: their workload, their final steps and their checker."""
