"""The auth methods, by which a caller gets a token. `methods.py` lists them."""
