"""auth/cert: logins by X.509 certificate. `method.py` is the entry, and tells how to call it without TLS."""
