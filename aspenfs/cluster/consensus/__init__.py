"""Runs the pure Raft replica over the real log, network and clock, and monitors clocks and lag."""
