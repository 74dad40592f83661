"""The command `aspen hook`."""
