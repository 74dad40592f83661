"""The commands that create a cluster, and change its members, its CA and its object store."""
