"""The commands that report on a node: its status, settings, load and consistency."""
