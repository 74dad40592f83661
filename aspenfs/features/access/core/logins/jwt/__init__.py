"""The auth method of the types `jwt` and `oidc`, which differ only in their names.

`method.py` serves the routes. `config.py` and `roles.py` have what an administrator writes. `issuer.py`
caches the issuer's keys, `signatures.py` verifies a token with them, and `claims.py` compares it with a role.
`oidc.py` is the login in a browser.
"""
