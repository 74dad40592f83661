"""The command `aspen snapshot`."""
