"""The records by which each part reports to the status, metrics, audit, `aspen top` and `aspen config`."""
