"""Delegations, which let one node change some inodes and reply before the commit
(docs/dev/design/writes.md).
"""
