"""Collects the file locks of all nodes, for `cluster/locks`."""
