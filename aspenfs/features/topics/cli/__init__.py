"""The command `aspen topic`."""
