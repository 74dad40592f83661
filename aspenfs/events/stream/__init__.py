"""The stream of events: what the log did, in one order on all nodes (docs/design/events.md).

envelope, selection      an event, its CloudEvents form, and which events a follower wants
stream                   reading, waiting, and the cursors of registered followers
entries, upkeep          the rows of the journal (`kv/journal.py`); trimming and stopping it
decoder, names           how a tree turns changes of rows into events
keys, notices            the decoders of kv/ and cluster/; the others are `trees/*_events.py`
"""
