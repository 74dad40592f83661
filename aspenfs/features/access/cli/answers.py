"""The answers that commands get, which have the same shape by the control socket and by a login."""

from collections.abc import Sequence
from typing import Any, TypedDict


class SecretsAnswer(TypedDict):
    """The fields of a `SecretsResponse`. The route decides what `data` and `auth` hold, if anything."""

    data: Any
    auth: Any
    body: bytes | None
    errors: Sequence[str]
    warnings: Sequence[str]


class LinkedPerson(TypedDict):
    has_host_limit: bool


class ResolvedName(TypedDict):
    """The answer of `identity.resolve`: whom a name denotes."""

    name: str
    id: str
    linked_person: LinkedPerson | None
    is_linked: bool
    has_logins: bool
    is_deleted: bool
    uid: int | None
    account: str
    alias: str
    namesake: str
    tokens: list[str]
    notes: list[str]
