"""The command `aspen secrets`."""
