"""The `Store` port on a durable replica, and the repair of its state. Start with `node_store.py`."""
