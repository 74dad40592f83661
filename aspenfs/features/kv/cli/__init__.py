"""The commands `aspen kv`, `aspen lock` and `aspen election`."""
