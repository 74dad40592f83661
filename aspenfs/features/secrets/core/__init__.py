"""The rules of the secrets engine, modelled on Vault: sealed storage, KV, transit, PKI, policies and tokens.

Start with `router.py`, which authenticates, authorizes and audits each request. Nothing in this folder
touches a file, a socket, the system clock or the mount. See docs/dev/design/secrets.md.
"""
