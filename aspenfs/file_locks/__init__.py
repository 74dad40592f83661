"""Makes flock(2) and fcntl(2) locks hold between members (docs/dev/design/files.md).

`manager.py` follows a request. `vfs/locks/host_locks.py` says what becomes of a lock when its host is away.
"""
