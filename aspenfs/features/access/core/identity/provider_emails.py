"""Keeps the `email` claim of each login by JWT or OIDC, so that administrators can tell who a subject is.

    provider-email/ACCESSOR/KEY     JSON of `ProviderEmail`, for the alias with that key

It is only displayed, and compared to point out likely duplicates. It has a row of its own, and is not
among the alias's metadata, so that no policy's template and no look-up of a name can reach it. Earlier
releases ignore these rows.
"""

import json
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import islice
from typing import Final
from urllib.parse import unquote

from aspenfs import errors
from aspenfs.features.access.core.identity.index import segment
from aspenfs.features.access.core.identity.rows import IdentityAlias, IdentityRows, IdentitySubject
from aspenfs.features.access.core.logins.method import ProviderEmail

_ROWS: Final = "provider-email/"
_TIDIED_MAX: Final = 100  # rows that one run deletes, in one commit


async def read(rows: IdentityRows, alias: IdentityAlias) -> ProviderEmail | None:
    return await _read(rows, _row(alias.accessor, alias.key))


async def verified_of(rows: IdentityRows, entity: IdentitySubject) -> list[str]:
    """Returns the addresses that providers have verified for an entity."""
    emails = [await read(rows, alias) for alias in entity.aliases]
    return [email.address for email in emails if email and email.is_verified]


async def all_verified(rows: IdentityRows) -> AsyncIterator[tuple[str, str, str]]:
    """Yields each verified address, with the id of its entity and the accessor of its auth method."""
    for row in list(rows.storage.walk(_ROWS)):
        accessor, key = map(unquote, row.removeprefix(_ROWS).split("/"))
        owner_id = rows.index.one("entity-alias", accessor, key)
        email = await _read(rows, row)
        if owner_id and email and email.is_verified:
            yield email.address, owner_id, accessor


async def record(rows: IdentityRows, accessor: str, alias: str, email: ProviderEmail | None) -> None:
    """Stores what a login has claimed, if that differs from the previous login."""
    row = _row(accessor, await rows.key_of(accessor, alias))
    if await _read(rows, row) != email:
        with suppress(errors.NoSpace):  # a label must not fail a login
            await rows.storage.commit({row: json.dumps(email).encode() if email else None})


async def tidy(rows: IdentityRows) -> None:
    """Deletes the addresses of aliases that no longer exist."""

    def is_orphaned(row: str) -> bool:
        return not rows.revision_of(f"entity-alias-taken/{row.removeprefix(_ROWS)}")

    if orphaned := list(islice(filter(is_orphaned, rows.storage.walk(_ROWS)), _TIDIED_MAX)):
        await rows.storage.commit(dict.fromkeys(orphaned))


async def _read(rows: IdentityRows, row: str) -> ProviderEmail | None:
    entry = await rows.storage.get(row) if rows.revision_of(row) else None
    return ProviderEmail(*json.loads(entry.value)) if entry else None


def _row(accessor: str, key: str) -> str:
    return f"{_ROWS}{segment(accessor)}/{segment(key)}"
