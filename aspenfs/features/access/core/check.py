"""Verifies for `aspen check` that every sealed row can be decrypted with the stored keyring.

It bypasses the cache of row keys and the keyring loaded in the key process, since both can still have a term
that the store has lost. So it finds what this node would find after a restart.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.seal.state import KEYRING
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END, derivation_of, split_row_key

ROWS_PER_STEP: Final = 200
REPORTED_ROWS_MAX: Final = 100  # rows that are reported one by one


async def check_rows(core: AccessCore, report: Callable[[str, str], Awaitable[None]]) -> int:
    """Calls `report(where, text)` for rows that cannot be decrypted, and returns the number of rows checked.

    Raises Sealed if the node is sealed.
    """
    opened = core.opened()
    start = ENTRIES
    count = 0
    failed = 0
    while True:
        await core.seal.follow_root()
        if not (page := core.store.range(start, ENTRIES_END, limit=ROWS_PER_STEP)):
            break
        ring = core.store.get(KEYRING)  # read with the page, since resealing may drop terms meanwhile
        last_key, _ = page[-1]
        start = last_key + b"\0"  # the first possible key after it
        count = count + len(page)
        causes = {}
        wanted = {}
        for key, record in page:
            try:
                wanted[key] = derivation_of(record.value)
            except errors.Corrupt:
                causes[key] = "unknown format for this release"
        try:
            derived = await core.seal.keys.ask("derive_by", ring.value if ring else b"", [*wanted.values()])
        except errors.AccessDenied:
            await report(KEYRING.decode(), "the keyring cannot be decrypted: restore a backup")
            return count
        records = dict(page)
        for (key, (term, _)), row_key in zip(wanted.items(), derived, strict=True):
            mount, path = split_row_key(key)
            if row_key is None:
                causes[key] = f"encrypted with key term {term}, which the keyring does not have"
            elif not opened.storage(mount).opens(path, records[key], row_key):
                causes[key] = "it cannot be decrypted with its key"
        for key, cause in causes.items():
            failed += 1
            if failed <= REPORTED_ROWS_MAX:
                mount, path = split_row_key(key)
                await report(f"{mount.hex()}/{path}", f"{cause}: write it again, or restore a backup")
    if failed > REPORTED_ROWS_MAX:
        await report("", f"{failed - REPORTED_ROWS_MAX} more rows cannot be decrypted")
    return count
