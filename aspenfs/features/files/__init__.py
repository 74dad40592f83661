"""The feature files/: a POSIX file system with locks, quotas and a trash."""
