"""`aspen changes` and its page: one list from the histories of keys, secrets, branches and administration."""
