"""The stream of events: committed changes of all trees, in one order on all nodes.

`core/` decodes events from the journal. `service/` has the parts that need the daemon.
"""
