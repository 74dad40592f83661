"""The answers that commands get, which have the same shape by the control socket and by a login."""

from collections.abc import Sequence
from typing import Any, NotRequired, TypedDict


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
    linked_person: NotRequired[LinkedPerson | None]  # releases up to 0.7.0 do not send it
    is_linked: NotRequired[bool]  # releases up to 0.9.0 send neither this nor the next
    has_logins: NotRequired[bool]
    is_deleted: bool
    uid: int | None
    account: str
    alias: str
    namesake: str
    tokens: list[str]
    notes: list[str]
