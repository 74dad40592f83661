"""Hooks: their rules and rows, without processes or sockets (docs/design/hooks.md).

    toml_table.py   reading TOML strictly
    declaration.py  a hook: which events, which handler, how often
    allowance.py    a host's own file: which programs and addresses hooks may use on that host
    rows.py         keys and values in the store
    registry.py     changes that an operator makes
    recording.py    changes that a delivery makes

Not here: running them (`runtime/hooks/`), and `cluster/hooks/` (`views/hook_files.py`).
"""
