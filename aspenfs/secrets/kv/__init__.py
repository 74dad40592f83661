"""KV: secrets with versions (version 2) and without (version 1).

rows.py          what is stored of a secret: its metadata, and each version's value
versions.py      the rules: write, read, delete, destroy, prune
engine.py        Vault's paths of version 2
unversioned.py   those of version 1
mounting.py      which of the two a mount is
imports.py       secrets that come from another Vault with their history
"""
