"""Events: following committed changes, acting on them, and queueing messages."""
