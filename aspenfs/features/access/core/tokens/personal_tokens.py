"""The tokens that people make for themselves: ordinary tokens of their entity, narrowed by a scope.

They outlive the login that made them, so they get none of its policies. What they may do is decided at each
use (`PolicyStore.acl`). The tuning of identity/ limits their life, and the caller checks who may make them.

A personal token is an orphan with the fields `scope` and `maker_policies`, and the index row
`personal/ENTITY/ID`. Its ACL is the intersection of three: the scope, the identity's current policies, and
these together with those of the login that made it. The second lets it lose a right when its owner does. The
third keeps a login's `deny`. A child token would expire with the login, and a policy for each scope would let
people write policies.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.request import CallerIdentity
from aspenfs.features.access.core.tokens.token_rows import StoredToken, Token, descended_from
from aspenfs.features.access.core.tokens.tokens import CreatedToken, Tokens, Tuned
from aspenfs.state_machine.retry import Retry

PATH: Final = "identity/personal-tokens"
TOKENS_MAX: Final = 50  # of one entity
_ALWAYS: Final = {"auth/token/lookup-self": ["read", "update"], "auth/token/revoke-self": ["update"]}


class PersonalTokens:
    """Makes, lists and revokes them. `entities` are the id of an entity and those that it has absorbed."""

    def __init__(self, tokens: Tokens, tuned: Tuned) -> None:
        self._tokens = tokens
        self._rows = tokens.rows
        self._tuned = tuned

    async def limits(self) -> Tuning:
        return await self._tuned(PATH) or Tuning()

    async def of(self, entities: Sequence[str]) -> list[StoredToken]:
        """Returns the valid tokens, the oldest first."""
        tokens = [await self._rows.valid(id_) for id_ in self._rows.personal(entities)]
        return sorted(filter(None, tokens), key=lambda stored: stored.token.created_ns)

    async def create(
        self,
        maker: CallerIdentity,
        entities: Sequence[str],
        scope: Mapping[str, Sequence[str]],
        meta: Mapping[str, str],
        ttl_s: int,
    ) -> CreatedToken:
        """Makes a token for the maker's entity.

        `scope` has capabilities by path, as a policy does. `meta` has its `name`.

        Raises NotPermitted if the maker's token may make no others, AlreadyExists for a name in use, and
        InvalidArgument beyond a limit.
        """
        makers_token = await self._tokens.own(maker) if maker.shown else None
        is_restricted = makers_token and (
            makers_token.scope
            or makers_token.is_narrowed
            or makers_token.uses
            or makers_token.kind == "batch"
        )
        if "root" in maker.policies or is_restricted:
            raise errors.NotPermitted(
                "a root, batch, personal, narrowed or limited-use token cannot create a personal token: "
                "log in"
            )
        if ttl_s > (max_s := (await self.limits()).max_s):
            raise errors.InvalidArgument(
                f"ttl: the administrator allows at most {fields.show_duration(max_s)}, and can raise that "
                "with `aspen secrets write sys/mounts/identity/tune "
                f"max_lease_ttl={fields.show_duration(ttl_s)}`"
            )
        wanted = Token(
            accessor="",
            created_ns=0,
            path=PATH,
            policies=["default"] if "default" in maker.policies else [],
            display_name=f"token-{maker.person.name}",
            entity=maker.entity,
            identity=maker.person.id,
            creator=makers_token.creator if makers_token else "",
            login=descended_from(maker.makers),
            cidrs=makers_token.cidrs if makers_token else (),
            meta=dict(meta),
            ttl_s=ttl_s,
            scope={**scope, **_ALWAYS},
            maker_policies=maker.policies,
        )
        retry = Retry("too many tokens are being created at once: try again")
        while retry.attempt():
            guard = self._rows.personal_guard()
            ids = self._rows.personal(entities)
            held = await self.of(entities)
            await self._rows.revoke(*set(ids) - {stored.id for stored in held})  # expired, and not yet tidied
            if any((stored.token.meta or {}).get("name") == meta["name"] for stored in held):
                raise errors.AlreadyExists(f"you have a token named {meta['name']!r} already").because(
                    Reason.TOKEN_EXISTS
                )
            if len(held) >= TOKENS_MAX:
                raise errors.InvalidArgument(
                    f"an account cannot have more than {TOKENS_MAX} tokens: revoke one first"
                )
            with suppress(errors.Conflict):
                return await self._tokens.create(wanted, guards=guard)

    async def revoke(self, entities: Sequence[str], name: str) -> str:
        """Revokes the token with this name or accessor, and returns its name. Raises NotFound."""
        names = {}  # by the id of each token to revoke
        for stored in await self.of(entities):
            own_name = (stored.token.meta or {}).get("name", "")
            if name in (stored.token.accessor, own_name):
                names[stored.id] = own_name
        if not names:
            raise errors.NotFound(f"this account has no token {name[:100]!r}")
        await self._rows.revoke(*names)
        return next(iter(names.values())) or name
