"""Cluster-wide flock(2) and fcntl(2) locks on files (docs/dev/design/files.md)."""
