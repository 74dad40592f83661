"""The stream of events: what the log changed, in one order on all nodes (docs/dev/design/events.md).

envelope.py        an event, its position, and its CloudEvents form
selection.py       the filter by type and subject
stream.py          reading, waiting, and the cursors of registered followers
journal_reader.py  reading the rows that `kv/journal.py` writes
maintenance.py     trimming and stopping the journal
decoder.py         how a tree turns changes of rows into events
kv_events.py       the decoder of keys and leases
cluster_events.py  the decoder of cluster/; other features bring their own decoders
"""
