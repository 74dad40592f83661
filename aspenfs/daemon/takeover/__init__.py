"""The keeper, and the daemon's side of a restart that keeps the mount."""
