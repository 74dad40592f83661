"""Consensus at work: the pure replica of `aspenfs.cluster` over the real log, network and clock."""
