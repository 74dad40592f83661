"""The rules of the POSIX file system: metadata as rows in the store, large data as chunks.

Nothing in this folder uses the kernel or trio. See docs/dev/design/files.md.
"""
