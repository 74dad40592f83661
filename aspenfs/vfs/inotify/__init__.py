"""Decides which inotify events a mount owes its watchers (docs/dev/design/inotify.md)."""
