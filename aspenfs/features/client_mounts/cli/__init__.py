"""The commands `aspen export` and `aspen client`."""
