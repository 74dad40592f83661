"""The cluster: Raft, its log and state on disk, the connections between nodes, and the store that they
replicate.
"""
