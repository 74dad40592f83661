"""Keeps chunks in an object store, with the local disk as their cache (docs/dev/design/chunks.md).

Start with `service.py`, the daemon's interface. It imports the rest once the cluster has an object store.
"""
