"""etcd's v3 API for the keys of kv/ (docs/etcd.md)."""
