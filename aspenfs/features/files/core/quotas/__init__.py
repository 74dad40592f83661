"""Limits on the bytes and inodes below a directory (docs/design/quotas.md)."""
