"""The parts of the event stream that need the daemon: serving watchers, and the index from ids to names."""
