"""The pages *Files*, on which people use their shares without a mount.

section.py     routes the requests, and admits the visitor to a share
mount.py       makes the calls of a client mount, so no other module decides about rights
pages.py       folders, files and their history, with their forms
changes.py     replacing, restoring, renaming and deleting, with the checks before them
history.py     finds versions and deleted files, and records the present state
downloads.py   sends a file; uploads.py and upload.js receive one
people.py      the list of shares, and what `aspen share` does
"""
