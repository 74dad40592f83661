"""Makes a key, a secret or a text a whole value for the programs on this host.

A writer that replaces a value fills a draft, which is stored at its last close. A reader keeps the value that
it has opened. ADR 0025 has the reasons; `files.py` has what a tree implements for them,
and `whole_values.py` is the entry for the mount.
"""
