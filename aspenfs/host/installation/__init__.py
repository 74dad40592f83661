"""The installed release: where it is, whether it has changed, and which one may run beside it."""
