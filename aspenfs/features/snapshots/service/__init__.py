"""The control methods of snapshots, and their background work."""
