"""The commands `aspen secrets` and `aspen audit`."""
