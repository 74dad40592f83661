"""Disables people at their end dates, and warns beforehand of the machines that will lose access with them.

Every unsealed member looks, since the leader may be sealed. The first one commits, and writes the record.
"""

import shlex
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.audit.names import ADMIN
from aspenfs.features.access.core.decision import Act, Decision
from aspenfs.features.access.core.identity.end_dates import in_words
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentitySubject
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service import inventory
from aspenfs.features.access.service.holders import Holder, ScannedTokens, stored_tokens
from aspenfs.monitoring import conditions
from aspenfs.state_machine.clocks.cluster_time import run_deletions

LOOK_S: Final = 2
_NOTICE_NS: Final = 7 * 86_400 * 10**9
_AGAIN_NS: Final = 60 * 10**9  # between two readings of all tokens, while an end date is near
_WARNINGS_MAX: Final = 20
_NAMED_MAX: Final = 3  # credentials in one warning


class EndDates:
    """Keeps in `warnings` the people whose end date is near, and whose credentials machines may use."""

    def __init__(self) -> None:
        self._examined: object = None  # the end dates, and the period of _AGAIN_NS, that `warnings` are for
        self.warnings: list[conditions.Finding] = []

    async def look(self, core: AccessCore) -> None:
        if not core.seal.is_open:
            self._examined = None
            self.warnings = []
            return
        with suppress(errors.Sealed, errors.Corrupt, errors.Diverged):  # the status reports these
            await run_deletions(core.clock, partial(_disable_ended, core))
            await self._warn(core)

    async def _warn(self, core: AccessCore) -> None:
        near = await _ending_by(core, core.clock.time_ns() + _NOTICE_NS)
        state = [(entity.id, entity.until_s) for entity in near], core.clock.monotonic_ns() // _AGAIN_NS
        if state == self._examined:
            return
        scanned = [pair async for pair in stored_tokens(core)] if near else []
        warnings = [
            _warning(entity, labels) for entity in near if (labels := await _cut_short(core, entity, scanned))
        ]
        self.warnings = warnings[:_WARNINGS_MAX]
        self._examined = state


async def _ending_by(core: AccessCore, time_ns: int) -> list[IdentitySubject]:
    """Returns the enabled entities whose end date is up to this time, the earliest first."""
    rows = core.opened().identities
    ids = [id_ for id_ in rows.index.below("ends") if rows.index.ends_by(id_, time_ns)]
    if ids:
        await core.seal.prepare()
    entities = [entity for id_ in ids if (entity := await rows.get(ENTITY, id_))]
    return sorted(entities, key=lambda entity: entity.until_s)


async def _disable_ended(core: AccessCore) -> None:
    for entity in await _ending_by(core, core.clock.time_ns()):
        await _disable(core, entity)


async def _disable(core: AccessCore, due: IdentitySubject) -> None:
    async def edit(draft: IdentityEdit) -> bool:
        entity = await draft.get(ENTITY, due.id)
        if entity is None or entity.is_disabled or not entity.has_ended(core.clock.time_ns()):
            return False  # another member was faster, or the date has just been moved
        draft.put(replace(entity, is_disabled=True))
        return True

    if await core.opened().identities.change(edit):
        act = Act(ADMIN, "identity.expire", {"name": due.name})
        Decision(True, core.local.subject(core.owner), SecretsOperation.UPDATE, "cluster", act=act).record()


async def _cut_short(core: AccessCore, entity: IdentitySubject, scanned: ScannedTokens) -> list[str]:
    """Returns the labels of the tokens and client mounts that the end date cuts short, except sessions."""
    holder = Holder(entity.name, ids=(entity.id, *entity.merged))
    labels = []
    for credential in await inventory.held_by(core, holder, tokens_only=True, scanned=scanned):
        if credential.token and credential.relation == "own" and credential.kind != "session":
            token = credential.token.token
            expires_anyway = 0 < token.expires_ns <= entity.until_s * 10**9 and not token.renewable
            if not expires_anyway:
                labels.append(credential.label)
    return labels


def _warning(entity: IdentitySubject, labels: list[str]) -> conditions.Finding:
    named = ", ".join(labels[:_NAMED_MAX])
    if len(labels) > _NAMED_MAX:
        named += f" and {len(labels) - _NAMED_MAX} more"
    who = shlex.quote(entity.name)
    return conditions.END_DATE_NEAR(
        f"the access of {entity.name} ends on {in_words(entity.until_s)}, and so does that of {named}",
        f"give the machines their own credentials, and revoke these (`aspen access show {who}` lists all); "
        f"or move the date with `aspen identity until {who} WHEN`",
        subject=conditions.HOST,
    )
