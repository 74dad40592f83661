"""Tracks whether `sys/init` has completed, and whether it may be repeated.

The row `s/c/init` is BEGUN from the commit of the keys until just before the shares are returned, then DONE.
Secrets whose init stopped in between count as uninitialized: nobody has their shares, and nothing was stored
in them. Secrets made by release 0.2.0 or earlier have no such row. The init itself is in `state.py`.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.seal.share_sets import SEAL, unchanged
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END, MOUNT_BYTES
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, range_empty

INIT: Final = b"s/c/init"
BEGUN: Final = b"begun"
DONE: Final = b"done"
_STORED: Final = ENTRIES + (2).to_bytes(MOUNT_BYTES)  # init writes only to the storage ids 0 and 1
_OWN_ROWS_MAX: Final = 16  # more than init writes


def is_begun(store: Store) -> bool:
    row = store.get(INIT)
    return row is not None and row.value == BEGUN


def is_vacant(store: Store) -> bool:
    """Whether there are no secrets, or only the leftovers of an interrupted init."""
    if store.get(SEAL) is None:
        return True
    return is_begun(store) and not store.range(_STORED, ENTRIES_END, limit=1, keys_only=True)


def still_vacant(store: Store) -> Sequence[Compare]:
    """Returns the compares that guard a first init. Raises InvalidArgument if secrets exist."""
    if not is_vacant(store):
        raise already_initialized()
    return unchanged(store, SEAL), unchanged(store, INIT), range_empty(_STORED, ENTRIES_END)


def still_unused(store: Store) -> Sequence[Compare]:
    """Returns the compares that guard a repeated init. Raises InvalidArgument if the secrets changed since
    their init.
    """
    done = store.get(INIT)
    rows = store.range(ENTRIES, ENTRIES_END, limit=_OWN_ROWS_MAX, keys_only=True)
    seal = store.range(SEAL, SEAL + b"\0", keys_only=True)
    if (
        done is None
        or len(rows) == _OWN_ROWS_MAX
        or any(row.mod_revision > done.mod_revision for _, row in (*rows, *seal))
    ):
        raise errors.InvalidArgument(
            "the secrets are in use, and cannot be initialized again; if the key shares are lost, run "
            "`aspen secrets opener add` on a host where they are unsealed"
        )
    # Nothing may change until the commit: neither these rows, nor the empty ranges between them.
    keys = [key for key, _ in rows]
    gaps = zip([ENTRIES, *(key + b"\0" for key in keys)], [*keys, ENTRIES_END], strict=True)
    return *(unchanged(store, key) for key in (SEAL, INIT, *keys)), *(range_empty(*gap) for gap in gaps)


def already_initialized() -> errors.InvalidArgument:
    # Clients of Vault match these words.
    return errors.InvalidArgument("Vault is already initialized").because(Reason.ALREADY_INITIALIZED)
