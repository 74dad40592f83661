"""The rules and rows of hooks, without processes or sockets (docs/dev/design/events.md).

They cover a hook's declaration, a host's allowlist, an operator's changes, and the record of deliveries.
"""
