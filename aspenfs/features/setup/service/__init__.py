"""The control methods of `aspen setup`, and the task that renews the certificate for HTTPS."""
