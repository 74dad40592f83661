"""Pijul repositories: the forge stores their changes and the lists of their channels, and applies nothing.

Start with `channels.py`. It, `change_file.py` and `records.py` are pure. `remote.py` answers Pijul's client;
the other modules add to the forge's commands, mount, pages and snapshots. Names, rights and the audit trail
are those of any repository. See docs/dev/design/forge.md.
"""
