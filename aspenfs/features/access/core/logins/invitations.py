"""Invitations: links by which a person sets their own password, so that nobody else ever knows it.

An entity has at most one `Invitation`, in its own row, with a digest of the link's secret. It ends thus:

- It names the salt of the user's password. Accepting it, any other new password and a revocation each store a
  new salt, so the commit that sets the password also uses the link up.
- The commit that disables the entity drops it (`IdentityEdit.put`), as does a withdrawal or a newer link.
- Its issuer knows the link too. So it is refused after their revocation, and while they are disabled or
  lack the right to set that password (`invitation_issuers.py`).

`service/invitations.py` checks the right to issue one.
"""

import hashlib
import hmac
from dataclasses import replace
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.details import details_of
from aspenfs.features.access.core.audit.records import AuditScope
from aspenfs.features.access.core.identity.names import ENTITY, NAME_BYTES_MAX
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentitySubject, Invitation
from aspenfs.features.access.core.logins.invitation_issuers import HasRight
from aspenfs.features.access.core.logins.method import Login, LoginRefusal, TokenParameters
from aspenfs.features.access.core.logins.userpass import PasswordUsers, check_chosen_password
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.request import JSON, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.tokens.token_rows import OWN, TokenRows

SECRET_PREFIX: Final = "aspeninvite1-"  # by which the audit trail hides one that was pasted as a name
_FIELDS: Final = ("username", "secret", "password", "key", "code")
NOT_VALID: Final = (
    "this link does not work: it was used or withdrawn, has expired, or was not copied in full. "
    "Ask your administrator for a new one"
)


def digest_of(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


class Invitations:
    """Stores and redeems invitations. `cluster_label` is what authenticator apps show beside a code."""

    def __init__(
        self,
        mounts: MountTable,
        people: People,
        tokens: TokenRows,
        issuer_has_right: HasRight,
        cluster_label: str,
    ) -> None:
        self._issuer_has_right = issuer_has_right
        self._mounts = mounts
        self._people = people
        self._rows = people.rows
        self._tokens = tokens
        self._cluster_label = cluster_label

    async def store(self, invitation: Invitation) -> str:
        """Gives an invitation to its user's entity, in place of any other, and returns the entity's id.

        Raises InvalidArgument for a disabled entity.
        """
        if known := await self._rows.by_alias(ENTITY, invitation.accessor, invitation.user):
            entity_id = known.id
        else:  # the user has never logged in, and gets the entity that a first login would make
            login = Login(alias=invitation.user, parameters=TokenParameters())
            entity_id = (await self._people.log_in(invitation.accessor, login)).id

        async def edit(draft: IdentityEdit) -> None:
            entity = await draft.get(ENTITY, entity_id)
            if entity is None or entity.is_disabled:
                raise errors.InvalidArgument(f"{invitation.user} is disabled: enable them first")
            draft.put(replace(entity, invitation=invitation))

        await self._rows.change(edit)
        return entity_id

    async def withdraw(self, entity: IdentitySubject) -> None:
        """Drops the invitation that `entity` had when it was read."""

        async def edit(draft: IdentityEdit) -> None:
            present = await draft.get(ENTITY, entity.id)
            if present is not None and present.invitation == entity.invitation:
                draft.put(replace(present, invitation=None))

        await self._rows.change(edit)

    async def pending(self, entity: IdentitySubject) -> Invitation | None:
        """Returns an entity's invitation, unless that has expired or the password has changed since."""
        invitation = entity.invitation
        if invitation is None or invitation.expires_ns <= self._rows.clock.time_ns():
            return None
        for mount in list((await self._mounts.table()).values()):
            if mount.accessor == invitation.accessor:
                users = self._mounts.engine(mount)
                assert isinstance(users, PasswordUsers)
                if await users.salt_of(invitation.user) == invitation.salt:
                    return invitation
        return None

    async def answer(
        self, entry: AuditScope, mount: EngineMount, users: PasswordUsers, request: SecretsRequest
    ) -> SecretsResponse:
        """Handles invitation/lookup, which changes nothing, and invitation/accept. Neither gives a token."""
        data = {name: fields.text(request.data, name, "") for name in _FIELDS}
        invitation = await self._verify(entry, mount, data)
        if request.path == "invitation/accept":
            return SecretsResponse(data=await self._accept(entry, mount, users, invitation, data))
        is_enrolled = users.factors.has(invitation.user)
        return SecretsResponse(
            data={
                "username": invitation.user,
                "has_password": await users.has_password(invitation.user),
                "enrolled": is_enrolled,
                "required": users.factors.is_required,
                "issuer": self._cluster_label,
                # It is new each time, since the issuer of the link must not learn the key that is enrolled.
                "key": "" if is_enrolled else users.factors.new_key(),
            }
        )

    async def _accept(
        self, entry: AuditScope, mount: EngineMount, users: PasswordUsers, invitation: Invitation, data: JSON
    ) -> JSON:
        name = invitation.user
        password = data["password"]
        check_chosen_password(password)
        factor = users.factors.first_factor(name, data["key"], data["code"])
        hashed = await users.hash(password)
        await self._verify(entry, mount, data)  # again, since the hash may have waited for seconds
        if not users.factors.has(name):
            # A user who has forgotten the password is often locked out. With a second factor the lock stays,
            # or the right to issue links would allow guessing codes without a limit.
            await users.lockouts.unlock(name)
        is_locked = await users.lockouts.is_locked(name)
        try:
            await users.replace_password(name, invitation.salt, hashed, factor.rows)
        except errors.Conflict:
            raise LoginRefusal("the user has just changed", answer=NOT_VALID) from None
        entry.add(details=details_of({"act": "invitation.accept", "enrolls": bool(factor.rows)}))
        return {"recovery_codes": factor.recovery_codes, "locked_out": is_locked}

    async def _verify(self, entry: AuditScope, mount: EngineMount, data: JSON) -> Invitation:
        """Returns the invitation that a request proves. Raises LoginRefusal, with one answer for all."""
        name = data["username"].lower().encode(errors="replace")[: 2 * NAME_BYTES_MAX]
        digest = digest_of(data["secret"])
        entity = await self._rows.by_alias(ENTITY, mount.accessor, name.decode(errors="replace"))
        stored = entity.invitation if entity else None
        if entity is None or stored is None or not hmac.compare_digest(stored.digest, digest):
            raise LoginRefusal("there is no such invitation", answer=NOT_VALID)
        entry.add(entity=entity.name, entity_id=entity.id)
        if (stored.accessor, stored.user.encode()) != (mount.accessor, name):
            raise LoginRefusal("the invitation is for another login of this identity", answer=NOT_VALID)
        if not await self.pending(entity):
            raise LoginRefusal("the invitation has expired, or the password has changed", answer=NOT_VALID)
        if await self._has_lost_its_issuer(stored):
            raise LoginRefusal("the issuer of the invitation is disabled or revoked", answer=NOT_VALID)
        if not await self._issuer_has_right(stored.credential, f"{mount.path}/users/{stored.user}"):
            raise LoginRefusal("the issuer may no longer set this password", answer=NOT_VALID)
        return stored

    async def _has_lost_its_issuer(self, invitation: Invitation) -> bool:
        """Whether the issuer is deleted or disabled, or they or one of their makers was revoked since."""
        marks = invitation.makers.splitlines()
        if invitation.created_ns <= await self._tokens.voided_ns(*marks, OWN + invitation.issuer):
            return True
        kind, _, id_ = invitation.issuer.partition(":")
        if kind != "entity":
            return False
        index = self._rows.index
        id_ = index.one("merged", id_) or id_  # the entity may have been merged into another
        is_deleted = not index.name_of(id_)
        return is_deleted or index.is_disabled(id_)
