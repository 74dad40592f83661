"""The `Store` port on one durable replica, and the repair of its state. Start with `node_store.py`."""
