"""The client of the control socket, for the `aspen` command and for other programs."""
