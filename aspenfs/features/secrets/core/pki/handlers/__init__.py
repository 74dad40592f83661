"""The handlers of the PKI engine's requests. `engine.py` gives each its path."""
