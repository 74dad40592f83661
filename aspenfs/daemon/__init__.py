"""The daemon: builds a node from the base packages and the features, and serves its mount.

`process.py` is the entry point, and `node.py` builds, starts and stops the parts. The node's status, its
checks, its log and its mount options are here too.
"""
