"""The virtual file system: combines the trees into one mount, and keeps the kernel's caches coherent.

A feature implements `Tree` (`tree.py`), and `fuse/` calls `FileSystem`. This package does not use pyfuse3.

    requests/   answers each kind of request from the trees; begin here
    kernel/     the names, attributes and listings that the kernel caches
    paths/      refuses a call that has used an outdated one
    values/     keys and secrets, which are written as drafts and stored whole
    locks/      file locks; `host_locks.py` says what happens when a host is away
    inotify/    the events for other hosts' changes
"""
