"""topics/ as files (docs/events/files.md).

tree.py     names, attributes, and who may open what
places.py   the layout, and inode numbers
lines.py    files that take lines: publish, ack, nack, extend
drafts.py   tmp/: files that become one message each
reading.py  a message, and the lease of one by `next` or `receive`
stream.py   the file that `tail -f` follows
"""
