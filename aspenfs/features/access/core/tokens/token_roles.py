"""Token roles (auth/token/roles): settings and limits for the tokens created with a role, whoever creates
them.
"""

import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.logins import names, role_fields
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsResponse
from aspenfs.features.access.core.storage import EngineStorage

_TYPES: Final = ("service", "batch", "default-service", "default-batch")
_SUFFIX: Final = re.compile(r"[\w.-]*", re.ASCII)
_OLDER: Final = {  # names from before Vault 1.2, which clients still send
    "period": "token_period",
    "explicit_max_ttl": "token_explicit_max_ttl",
    "bound_cidrs": "token_bound_cidrs",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenRole:
    """A stored token role. The fields have Vault's names."""

    name: str
    allowed_policies: Sequence[str] = ()
    disallowed_policies: Sequence[str] = ()
    allowed_policies_glob: Sequence[str] = ()
    disallowed_policies_glob: Sequence[str] = ()
    allowed_entity_aliases: Sequence[str] = ()
    orphan: bool = False
    renewable: bool = True
    path_suffix: str = ""
    token_type: str = "default-service"
    token_period: int = 0
    token_explicit_max_ttl: int = 0
    token_num_uses: int = 0
    token_no_default_policy: bool = False
    token_bound_cidrs: Sequence[str] = ()

    def policies(self, wanted: Sequence[str], inherited: Sequence[str], no_default: bool) -> Sequence[str]:
        """Returns the policies of a token created with this role. Raises InvalidArgument if the role forbids
        one.
        """
        omits_default = no_default or self.token_no_default_policy
        adds_default = not omits_default and not names.match(
            "default", self.disallowed_policies, self.disallowed_policies_glob
        )
        allowed = names.policies(self.allowed_policies, default=adds_default)
        if wanted:
            final = names.policies(wanted, default=adds_default)
            if (self.allowed_policies or self.allowed_policies_glob) and not all(
                names.match(policy, allowed, self.allowed_policies_glob) for policy in final
            ):
                raise errors.InvalidArgument(
                    f"token policies ({_shown(final)}) must be subset of the role's allowed policies "
                    f"({_shown(allowed)}) or glob policies ({_shown(self.allowed_policies_glob)})"
                )
        elif self.allowed_policies or self.allowed_policies_glob:
            final = allowed
        else:
            final = names.policies(inherited, default=adds_default)
        for policy in final:
            if names.match(policy, self.disallowed_policies, self.disallowed_policies_glob):
                raise errors.InvalidArgument(f'token policy "{policy}" is disallowed by this role')
        return [policy for policy in final if policy != "default" or not omits_default]

    @property
    def restricts_policies(self) -> bool:
        """Whether the role lists allowed or disallowed policies. If not, the ordinary rules for child tokens
        apply.
        """
        return bool(
            self.allowed_policies
            or self.disallowed_policies
            or self.allowed_policies_glob
            or self.disallowed_policies_glob
        )


class TokenRoles:
    def __init__(self, storage: EngineStorage) -> None:
        self._storage = storage

    async def get(self, name: str) -> TokenRole | None:
        entry = await self._storage.get(f"role/{name}")
        return TokenRole(**json.loads(entry.value)) if entry is not None else None

    def exists(self, name: str) -> bool:
        return self._storage.stat(f"role/{name}") is not None

    async def handle(self, operation: SecretsOperation, name: str, data: JSON) -> SecretsResponse:
        """Lists, reads, writes or deletes roles: the paths `roles` and `roles/NAME`."""
        match operation:
            case SecretsOperation.LIST:
                return names.listed(self._storage.names("role/"))
            case SecretsOperation.READ:
                role = await self.get(name)
                if role is None:
                    raise errors.NotFound
                return SecretsResponse(data=role_fields.shown(asdict(role), _OLDER))
            case SecretsOperation.DELETE:
                await self._storage.commit({f"role/{name}": None})
            case _:
                _, row = await self.changed(name, data)
                await self._storage.commit(row)
        return DONE

    async def changed(self, name: str, data: JSON) -> tuple[TokenRole, dict[str, bytes | None]]:
        """Returns a role as a write of `data` leaves it, and the row to store."""
        role = _changed(await self.get(name) or TokenRole(name=names.checked(name, "role name")), data)
        return role, {f"role/{name}": json.dumps(asdict(role)).encode()}


def _changed(role: TokenRole, data: JSON) -> TokenRole:
    role = role_fields.changed(role, data, _OLDER)
    if role.token_type not in _TYPES:
        raise errors.InvalidArgument(f"token_type: {role.token_type!r} is not one of {', '.join(_TYPES)}")
    if role.token_type == "batch" and role.token_num_uses:
        raise errors.InvalidArgument("token_num_uses: the uses of batch tokens cannot be counted")
    if not _SUFFIX.fullmatch(role.path_suffix) or ".." in role.path_suffix:
        raise errors.InvalidArgument("path_suffix: must contain only letters, digits, '_', '-' and '.'")
    return role


def _shown(policies: Sequence[str]) -> str:
    return ", ".join(policies)
