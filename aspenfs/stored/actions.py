"""The words in which diff and restore report on a path. They are part of the commands' JSON."""

from typing import Final

ADDED = "added"
REMOVED = "removed"
MODIFIED = "modified"
RENAMED = "renamed"
RESTORED = "restored"
OVERWRITTEN = "overwritten"
DELETED = "deleted"
UNCHANGED = "unchanged"
SKIPPED = "skipped"
LEASED: Final = "leased"  # a key with a lease, which a restore leaves alone
OF_RESTORES: Final = RESTORED, OVERWRITTEN, DELETED, UNCHANGED, SKIPPED, LEASED
DIFFERS: Final = "it differs from the snapshot"  # the reason for most that is skipped
