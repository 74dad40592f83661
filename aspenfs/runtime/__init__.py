"""Everything that needs a disk, a socket, a thread or a clock, in rooms by subject.

`pyproject.toml` has the order of the rooms, and docs/architecture.md their subjects.
"""
