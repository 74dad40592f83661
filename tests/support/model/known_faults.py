"""The promises that the product does not keep yet. A run counts their failures, and does not fail for them.

Remove an entry with its fix. An entry also covers hidden callers, unless it is only for them.
`tools/stress model --all-checks` ignores this list.
"""

KNOWN_FAULTS = {
    "an open sees what was closed, by sendfile",
    "an open sees what was closed, by copy_file_range",
    "a granted permission holds at once",
    "a call uses current names",
    "a listing has the current names (hidden caller)",
    "a withdrawn permission holds at once (hidden caller)",
    "no append goes to a replaced file (hidden caller)",
    "no spurious ENOENT (hidden caller)",
    "no spurious ESTALE",
}
