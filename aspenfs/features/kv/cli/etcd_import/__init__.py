"""Copies the keys of a running etcd: `aspen kv import`."""
