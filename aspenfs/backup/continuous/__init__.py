"""Continuous backups into a bucket: their stored format, and the side that writes and expires them.

docs/dev/design/backup.md describes the objects and the steps of a run.
"""
