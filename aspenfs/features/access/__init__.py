"""Access control for all features: who a caller is, what it may do, and what it has done.

It is modelled on Vault's core. Secrets engines register with it, and keep their rows in its sealed storage.
`features/access/feature.py` connects it to the daemon.
"""
