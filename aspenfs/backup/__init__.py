"""Writes, verifies and restores backups of a whole cluster, as archives or as restore points in a bucket.

Recovery from the loss of a majority is here too, since both make a new cluster (docs/dev/design/backup.md).
"""
