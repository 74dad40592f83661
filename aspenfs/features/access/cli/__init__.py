"""The commands `aspen login`, `aspen identity` and `aspen audit`."""
