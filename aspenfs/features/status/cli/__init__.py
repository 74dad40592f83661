"""The command `aspen watch`."""
