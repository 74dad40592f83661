"""The commands `aspen forge`, `aspen issue`, `aspen patch` and `aspen review`."""
