"""The trash, which keeps removed files for a while and restores them (docs/dev/design/trash.md)."""
