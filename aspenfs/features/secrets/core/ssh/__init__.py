"""The SSH engine: an authority that signs OpenSSH certificates for users and hosts, under Vault's paths.

Start with `engine.py`, which has the routes. `roles.py` decides what a certificate may say.
"""
