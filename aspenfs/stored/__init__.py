"""What snapshots and backups need of a feature in order to read a stored state. Start with `reader.py`."""
