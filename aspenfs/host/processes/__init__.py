"""Other processes of this host: the daemon's children, users' commands, and the mount's callers."""
