"""The daemon's care of its disk: the parts for chunks, their collection, and reserved space."""
