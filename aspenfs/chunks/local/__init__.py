"""Content-addressed chunks in segment files on this node's disk (docs/dev/design/chunks.md).

Start with `store.py`. This folder is pure: it reaches the disk only through `seams.py`.
"""
