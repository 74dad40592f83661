"""The rules of file locks that members and clients share. `host_locks.py` has the rule for an absent host."""
