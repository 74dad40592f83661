"""Exports, and the client mounts that use them (docs/clients.md, docs/dev/design/clients.md)."""
