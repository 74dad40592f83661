"""Reads kv/ from a snapshot or a backup, compares it with a snapshot, and restores it from one."""
