"""Ends a person's logins, as after the loss of a device, and names what ends with them and what does not.

`revocation.py` has the methods, and checks the caller's rights.
"""

from collections import defaultdict
from collections.abc import Sequence

from aspenfs import errors
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.tokens.token_rows import BATCH_ONLY, StoredToken
from aspenfs.features.access.service import inventory
from aspenfs.features.access.service.holders import Holder, ScannedTokens, stored_tokens
from aspenfs.features.access.service.inventory import Held
from aspenfs.features.access.service.rights.credentials import token_label


async def sign_out(core: AccessCore, holder: Holder, *, only: str | None, own: str, is_preview: bool) -> JSON:
    """Ends the login with the accessor `only`, or else all but the caller's `own`. Raises NotFound.

    Returns in words the logins as `ended`, their child tokens and leased certificates as `ended_with`, and
    the holder's other credentials as `stays`.
    """
    rows = core.opened().tokens.rows
    scanned = [pair async for pair in stored_tokens(core)]
    held = await inventory.held_by(core, holder, scanned=scanned)
    logins = _chosen_logins(held, only, own)
    dependents = await _dependents(core, logins, scanned)
    ended = [login.label for login in logins]
    ends_batch_tokens = only is None and rows.may_have_batch_tokens  # they have no rows to choose from
    if ends_batch_tokens:
        ended.append("all their batch tokens")
    if not is_preview:
        for id_ in holder.ids if ends_batch_tokens else ():
            await rows.void_unstored(f"{BATCH_ONLY}entity:{id_}")
        await inventory.revoke_tokens(core, logins)
        for login in logins:
            await rows.revoke_successors(accessor=login.accessor)
    gone = {entry.accessor or entry.serial for entry in (*logins, *dependents)}
    remaining = (entry for entry in held if (entry.accessor or entry.serial) not in gone)
    return {
        "ended": ended,
        "ended_with": [dependent.label for dependent in dependents],
        "stays": [entry.label for entry in remaining if _is_theirs(entry)],
    }


def _chosen_logins(held: Sequence[Held], only: str | None, own: str) -> list[Held]:
    logins = [
        credential for credential in held if credential.kind == "session" and credential.relation == "own"
    ]
    if only is None:
        return [login for login in logins if login.accessor != own]
    if chosen := [login for login in logins if login.accessor == only]:
        return chosen
    raise errors.NotFound(
        "the user has no login with this accessor: it may already have expired or been revoked"
    )


def _is_theirs(held: Held) -> bool:
    """Whether it is a credential, and not the inventory's remark on certificates without a known maker."""
    return held.kind != "certificate" or bool(held.serial)


async def _dependents(core: AccessCore, logins: Sequence[Held], scanned: ScannedTokens) -> list[Held]:
    """Returns the tokens that descend from these logins, whoever holds them, and all leased certificates."""
    children = defaultdict[str, list[StoredToken]](list)  # by the parent's ID
    for stored, _ in scanned:
        children[stored.token.parent].append(stored)
    dependents = []
    waiting = list(logins)
    while waiting:
        parent = waiting.pop()
        assert parent.token is not None
        child_tokens = [
            Held("token", token_label(child.token), token=child) for child in children[parent.token.id]
        ]
        dependents += await inventory.leased_to(core, parent)
        dependents += child_tokens
        waiting += child_tokens
    return dependents
