"""The command `aspen changes`."""
