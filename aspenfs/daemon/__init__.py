"""The daemon: builds a node from the base packages and the features, and serves its mount.

  process.py             the entry point: logging, the state lock, exit codes
  node.py                construction of all parts, and the order of startup and shutdown
  chunk_parts.py         the parts that replicate, upload and collect chunks
  cluster_parts.py       the parts that communicate with other nodes
  trees.py               calls each tree's hooks
  mount_options.py       the options of `mount.aspen`; last_mount.py remembers them
  readiness.py           the startup report to `mount.aspen` and systemd
  check/, status/        `aspen check`; `aspen status`, events and metrics

The other modules are the daemon's log, its lock file and its background tasks.
"""
