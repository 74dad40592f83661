"""Authentication and authorization: policies, tokens, auth methods, response wrapping and secret leases.

`policy.py` evaluates a caller's policies for a request. The handlers of Vault's paths below auth/,
sys/wrapping and sys/leases are here too.
"""
