"""The KV engine: secrets with versions (version 2) and without (version 1).

rows.py           the stored form of a secret: its metadata, and each version's value
versions.py       the rules for writing, reading, deleting, destroying and pruning versions
engine.py         Vault's paths of version 2
unversioned.py    Vault's paths of version 1
mount_options.py  selects version 1 or 2 for a mount
imports.py        imports secrets with their history from another Vault
"""
