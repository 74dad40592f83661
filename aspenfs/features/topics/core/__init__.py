"""The rules of topics and consumer groups (docs/dev/design/events.md).

Start with `Topics` in `api.py`. It checks a request and sends it, in a batch, to the leader's sequencer,
which combines the batches of all nodes into transactions.
"""
