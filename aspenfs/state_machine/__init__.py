"""The key-value state machine, modelled on etcd: commands, transactions, leases, history and watches.

Nothing in this package does input or output. Start with `store.py`, the interface that the features use.
"""
