"""Replicates chunks between the nodes of a cluster, outside the Raft log.

It pushes new chunks to a majority, fetches missing ones and finds unreferenced ones. Start with
`replicator.py`; the protocol is in docs/dev/design/chunk-replication.md.
"""
