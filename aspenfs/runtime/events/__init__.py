"""The daemon's side of `aspenfs.events`: the host of topics, and idle watchers."""
