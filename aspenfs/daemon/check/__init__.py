"""The implementation of `aspen check`: verification of a node and its object stores, and offline repair."""
