"""The virtual file system: combines the trees into one mount, and keeps the kernel's caches coherent.

A feature implements `Tree` in `tree.py`, and `filesystem.py` calls it. This package does not use pyfuse3.
"""
