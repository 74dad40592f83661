"""Reads the journal of changes as a stream of events, in one order on all nodes.

Start with `stream.py`. Keys, leases and the cluster are decoded here; features bring the decoders of their
own rows. See docs/dev/design/events.md.
"""
