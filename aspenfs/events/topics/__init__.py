"""Topics and consumer groups (docs/design/topics.md).

`service.Topics` is the entrance. It checks a request and gives it to the `courier`, which takes it to the
leader's `sequencer`. There `requests` evaluates it on a `draft` of the next transaction. `group` has the
rules of a consumer group, `rows` the formats, `model` the values and their bounds.
"""
