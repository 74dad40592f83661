"""The rules of topics and consumer groups (docs/dev/design/topics.md).

`api.Topics` is the entry point. It checks a request and passes it to the `batching_client`, which sends it to
the leader's `sequencer`. The sequencer evaluates it with `requests` on a `pending_txn`. `group` has the rules
of a consumer group, `rows` the stored formats, and `model` the values and their limits.
"""
