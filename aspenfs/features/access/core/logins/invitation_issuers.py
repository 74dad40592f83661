"""Decides whether the issuer of an invitation still has the right to set its password.

The issuer knows the link, so it must not outlive that right. But it must outlive the session in which it was
made. So an invitation describes its issuer's credential, and each use derives the present rights from that.
"""

from collections.abc import Awaitable, Callable
from dataclasses import asdict, replace
from typing import Final, cast

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.logins.method import AuthMethod
from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.core.logins.users import UnixUsers
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.policies.policy_store import PolicyStore
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.tokens.token_rows import SPENT, Token
from aspenfs.features.access.core.tokens.tokens import Tokens

_ANY_PASSWORD: Final = {"password": "\0"}  # so that a rule which forbids the field, or lists values, refuses
_WITHOUT_RIGHTS: Final = CallerIdentity(name="nobody")

HasRight = Callable[[JSON, str], Awaitable[bool]]  # `InvitationIssuers.has_right`


async def no_right(credential: JSON, user_path: str) -> bool:
    """Returns False: the `HasRight` callback when there are no policies."""
    return False


def may_set_password(subject: Subject, user_path: str) -> bool:
    """Whether a subject may set a user's password, by either of the two paths that do so."""
    return any(
        decide(subject, SecretsOperation.UPDATE, path, data=_ANY_PASSWORD).is_allowed
        for path in (f"{user_path}/password", user_path)
    )


class InvitationIssuers:
    def __init__(
        self, mounts: MountTable, people: People, tokens: Tokens, users: UnixUsers, policies: PolicyStore
    ) -> None:
        self._mounts = mounts
        self._people = people
        self._tokens = tokens
        self._users = users
        self._policies = policies

    async def describe(self, caller: CallerIdentity, host: str) -> JSON:
        """Returns the `Invitation.credential` of a caller at the node `host`. It has no token string."""
        if not caller.shown:
            return {"uid": caller.uid, "gid": caller.gid, "host": host}
        stored = await self._tokens.rows.find(caller.shown, spent=True)
        if stored is None:
            raise errors.AccessDenied("permission denied: the token has just expired or been revoked")
        return {"token": asdict(stored.token)}

    async def has_right(self, credential: JSON, user_path: str) -> bool:
        """Whether the holder of a described credential may set that user's password now."""
        if "token" in credential:
            identity = await self._holder_of(Token(**credential["token"]))
        else:
            user = await self._users.identify(credential["uid"], credential["gid"], None, credential["host"])
            identity = await self._people.of_process(user)
        subject = Subject(identity, await self._policies.acl(identity))
        return not identity.person.is_disabled and may_set_password(subject, user_path)

    async def _holder_of(self, token: Token) -> CallerIdentity:
        """Returns a token's holder, with the policies that remain if the token has ended."""
        identity = await self._tokens.identity_of(token)
        stored = await self._tokens.rows.by_accessor(token.accessor) if token.accessor else None
        if stored is not None and stored.token.uses != SPENT:
            return identity
        mounted = await self._mounts.find(token.path)
        if mounted is None:  # its auth method was removed
            return _WITHOUT_RIGHTS
        mount, _ = mounted
        if mount.type not in METHODS:  # no login gives these policies again; those of the entity remain
            return replace(identity, policies=())
        method = cast("AuthMethod", self._mounts.engine(mount))
        try:
            role = await method.renew(token, identity)  # this only checks
        except errors.InvalidArgument:  # the user or role was deleted or changed
            return _WITHOUT_RIGHTS
        policies = names.policies(role.token_policies, default=not role.token_no_default_policy)
        return replace(identity, policies=policies)
