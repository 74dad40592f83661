"""Time in a cluster: the log's clock, its outages, and the time on which members agree."""
