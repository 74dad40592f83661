"""Policies, which give rights on secrets, keys and other paths. `policy.py` evaluates them."""
