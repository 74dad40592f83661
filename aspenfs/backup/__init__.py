"""Backups of a whole cluster in one file: writing, verifying and restoring them, and recovery from quorum
loss.
"""
