"""The proof for `aspen check` that every sealed row opens with the keyring in the store.

It uses neither the cache of row keys nor the keyring that the key process has loaded: both can outlive a term
that the store has lost. So it finds what this node would find after a restart.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs import errors
from aspenfs.secrets.core import Core
from aspenfs.secrets.seal import KEYRING
from aspenfs.secrets.storage import ENTRIES, ENTRIES_END, derivation_of, place_of

ROWS_A_STEP: Final = 200
NAMED_MAX: Final = 100  # rows that are reported one by one


async def check_rows(core: Core, report: Callable[[str, str], Awaitable[None]]) -> int:
    """Calls `report(where, text)` for rows that do not open; returns how many rows there are. Sealed."""
    opened, start, count, failed = core.opened(), ENTRIES, 0, 0
    while page := core.store.range(start, ENTRIES_END, limit=ROWS_A_STEP):
        ring = core.store.get(KEYRING)  # of the same moment as the page: a pass may drop terms meanwhile
        start, count = page[-1][0] + b"\0", count + len(page)
        causes, wanted = {}, {}
        for key, record in page:
            try:
                wanted[key] = derivation_of(record.value)
            except errors.Corrupt:
                causes[key] = "not a format that this release knows"
        try:
            derived = await core.seal.keys.ask("derive_by", ring.value if ring else b"", [*wanted.values()])
        except errors.AccessDenied:
            await report(KEYRING.decode(), "the keyring does not open: restore a backup")
            return count
        records = dict(page)
        for (key, (term, _)), row_key in zip(wanted.items(), derived, strict=True):
            mount, path = place_of(key)
            if row_key is None:
                causes[key] = f"sealed by term {term}, which the keyring does not have"
            elif not opened.storage(mount).opens(path, records[key], row_key):
                causes[key] = "it does not open with its key"
        for key, cause in causes.items():
            failed += 1
            if failed <= NAMED_MAX:
                mount, path = place_of(key)
                await report(f"{mount.hex()}/{path}", f"{cause}: write it again, or restore a backup")
    if failed > NAMED_MAX:
        await report("", f"{failed - NAMED_MAX} more rows do not open")
    return count
