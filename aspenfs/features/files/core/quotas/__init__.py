"""Limits on the bytes and inodes below a directory (docs/dev/design/files.md).

These alternatives were rejected:

- *Comparing the usage in each transaction* has no overshoot, but each write would wait for its commit.
- *Reporting usage periodically*, as JuiceFS does, is not exact.
- *Finding the quota through the parents* needs a parent in each file, which hard links do not have.
- *Moving directories across a border* would need their sums in one transaction.
"""
