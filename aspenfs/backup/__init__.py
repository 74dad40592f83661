"""Backups of a whole cluster in one file: writing, verifying and restoring them.

Recovery from the loss of a majority is here too, since both make a new cluster (docs/dev/design/backup.md).
"""
