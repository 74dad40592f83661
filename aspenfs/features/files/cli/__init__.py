"""The commands `aspen quota` and `aspen trash`."""
