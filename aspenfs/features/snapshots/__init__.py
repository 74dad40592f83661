"""Snapshots: files, keys and repositories as they were at one revision (docs/backups.md)."""
