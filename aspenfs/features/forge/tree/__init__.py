"""What the mount shows in forge/ (docs/dev/design/forge.md).

`tree.py` passes the kernel's calls to nodes. `bare/` has the nodes of forge/NAME.git/, which git uses, and
`browse/` those of forge/NAME/, which people read and edit.
"""
