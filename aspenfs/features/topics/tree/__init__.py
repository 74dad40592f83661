"""The tree topics/: topics and consumer groups as files (docs/events/files.md).

tree.py           names, attributes and access checks
layout.py         the kinds of paths and their modes
line_files.py     files that act on each written line: publish, ack, nack, extend
drafts.py         files in tmp/, which become one message each
message_files.py  reading a stored message, and consuming one by `next` or `receive`
stream_file.py    the file that `tail -f` follows
"""
