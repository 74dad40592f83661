"""The rules and rows of hooks, without processes or sockets (docs/dev/design/hooks.md).

declaration.py  a hook's TOML file: its events, handler and retry policy
allowlist.py    the host's file: the programs and addresses that hooks may use on that host
toml_table.py   strict reading of TOML
rows.py         keys and values in the store
registry.py     an operator's changes: declare, pause, replay, remove
delivery.py     attempts to deliver an event, and their recording
"""
