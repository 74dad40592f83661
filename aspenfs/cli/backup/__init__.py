"""`aspen backup`, `aspen restore` and `aspen recover`."""
