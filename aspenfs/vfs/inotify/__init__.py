"""Decides which inotify events a mount owes its watchers."""
