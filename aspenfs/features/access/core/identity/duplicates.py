"""Finds the identities that are probably one person, by the addresses that providers have verified.

A match gives no right and ends none: offboarding, the end of a share and the page of people only name it.
Whole addresses are compared, since ann@example.org and ann@example.net are often two people.
"""

from collections import defaultdict
from typing import NamedTuple

from aspenfs.features.access.core.identity import provider_emails
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.identity.rows import IdentityRows, IdentitySubject
from aspenfs.features.access.core.mounts import MountTable


class Duplicate(NamedTuple):
    """Another identity, whose `login` as METHOD:NAME has a verified `address` that is also a person's.

    With `is_self_set`, nobody has checked that the address is the person's: they have typed it themselves.
    """

    entity: IdentitySubject
    login: str
    address: str
    is_self_set: bool


class _Claim(NamedTuple):
    entity_id: str
    accessor: str
    address: str


class Duplicates:
    """Serves one request, for which it reads the addresses once."""

    def __init__(self, rows: IdentityRows, mounts: MountTable) -> None:
        self._rows = rows
        self._mounts = mounts
        self._claims: dict[bytes, list[_Claim]] | None = None  # by folded address, from the first use

    async def of(self, entity_id: str) -> list[Duplicate]:
        person = await self._rows.get(ENTITY, entity_id)
        if person is None:
            return []
        verified = set(map(_folded, await provider_emails.verified_of(self._rows, person)))
        addresses = verified | ({_folded(person.email)} if person.email else set())
        duplicates = []
        for address in sorted(addresses):
            for claim in await self._claims_of(address):
                other = await self._rows.get(ENTITY, claim.entity_id)
                if other and other.id != person.id and (login := await self._login(other, claim.accessor)):
                    duplicates.append(Duplicate(other, login, claim.address, address not in verified))
        return duplicates

    async def _claims_of(self, address: bytes) -> list[_Claim]:
        if self._claims is None:
            self._claims = defaultdict(list)
            async for claimed, entity_id, accessor in provider_emails.all_verified(self._rows):
                self._claims[_folded(claimed)].append(_Claim(entity_id, accessor, claimed))
        return self._claims[address]

    async def _login(self, entity: IdentitySubject, accessor: str) -> str:
        alias = entity.alias_in(accessor)
        for mount in (await self._mounts.table()).values():
            if alias and mount.accessor == accessor:
                return f"{mount.path.removeprefix('auth/')}:{alias.name}"
        return ""


def _folded(address: str) -> bytes:
    """Folds the case of ASCII alone. Unicode's rules would turn the Kelvin sign into a k."""
    return address.encode(errors="replace").lower()
