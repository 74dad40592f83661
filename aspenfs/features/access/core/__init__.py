"""The rules of logins, tokens, identity, policies, audit, the seal and sealed storage.

Start with `router.py`, which authenticates, authorizes and audits each request. See
docs/dev/design/secrets.md.
"""
