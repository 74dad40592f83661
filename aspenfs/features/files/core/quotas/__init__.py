"""Limits on the bytes and inodes below a directory (docs/dev/design/quotas.md)."""
