"""`aspen setup`, and the same steps for a host that joins with a ticket of `aspen ticket create --setup`."""
