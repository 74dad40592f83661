"""The events of secrets."""
