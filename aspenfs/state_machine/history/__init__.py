"""The past of rows: former values of keys with their writers, and snapshots."""
