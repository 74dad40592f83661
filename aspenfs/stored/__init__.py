"""What snapshots, backups and rollbacks need of a feature to read its past. Start with `reader.py`."""
