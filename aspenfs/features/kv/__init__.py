"""The feature kv/: the keys of the store as files and commands, with leases, locks and elections."""
