"""The virtual file system: combines the trees into one mount and keeps the kernel's caches coherent. It does
not use pyfuse3.
"""
