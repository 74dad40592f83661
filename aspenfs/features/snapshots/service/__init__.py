"""The control methods of snapshots, with diff and restore, and their background work."""
