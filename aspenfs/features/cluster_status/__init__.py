"""The feature cluster/: the node's status, its metrics and the stream of events, as files."""
