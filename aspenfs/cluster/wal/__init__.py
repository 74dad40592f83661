"""The write-ahead log on disk, and the group commit that makes it durable. Start with `log.py`."""
