"""The messages of etcd's API, its errors, and the rules for its requests."""
