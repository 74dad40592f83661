"""The promises that the product does not keep yet. A run counts their failures, and does not fail for them.

Remove an entry with its fix. An entry also covers hidden callers, unless it is only for them.
`tools/stress model --all-checks` ignores this list.
"""

KNOWN_FAULTS = set[str]()
