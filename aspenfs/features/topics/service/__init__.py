"""The control methods and metrics of topics, and their connection to the daemon."""
