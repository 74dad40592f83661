"""The control methods for keys, leases and watches."""
