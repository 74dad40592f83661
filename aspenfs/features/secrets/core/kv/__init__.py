"""The KV engine: secrets with versions (Vault's version 2) and without (version 1).

`engine.py` has the paths of version 2, and `versions.py` the rules behind them.
"""
