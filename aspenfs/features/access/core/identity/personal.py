"""The changes that people make to their own entity: SSH keys, and the name and address for commits.

The caller checks who may make them (docs/reference/access.md).
"""

import re
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from typing import Final
from urllib.parse import unquote

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.identity.index import segment
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentityRows, IdentitySubject
from aspenfs.features.access.core.identity.ssh_keys import KEYS_MAX, PersonalKey

_TEXT_BYTES_MAX: Final = 128  # of a name or address: both are in the name of one row, percent-encoded
_MAKER: Final = "ssh-key-maker"
_EMAIL: Final = re.compile(r"[^\s@<>,;:\"]+@[^\s@<>,;:\"]+")


class PersonalData:
    """Reads and changes entities by their ids. Each method raises NotFound if the entity is gone."""

    def __init__(self, rows: IdentityRows) -> None:
        self._rows = rows

    async def get(self, entity: str) -> IdentitySubject:
        return _existing(await self._rows.get(ENTITY, entity))

    async def set_signature(self, entity: str, full_name: str | None, email: str | None) -> None:
        """Sets the name and address for commits; None keeps one. Raises InvalidArgument."""
        texts = {"full_name": full_name, "email": email}
        wanted = {field: _checked(field, text.strip()) for field, text in texts.items() if text is not None}
        await self._change(
            entity,
            lambda subject: replace(
                subject,
                full_name=wanted.get("full_name", subject.full_name),
                email=wanted.get("email", subject.email),
            ),
        )

    async def add_key(self, entity: str, key: PersonalKey, makers: Sequence[str] = ()) -> None:
        """Adds a key. Raises AlreadyExists if any entity has it, and InvalidArgument for one too many.

        `makers` are the caller's `CallerIdentity.makers`.
        """

        def add(subject: IdentitySubject) -> IdentitySubject:
            if owner := self._rows.index.key_owner(key.fingerprint):
                if owner != entity:
                    raise errors.AlreadyExists("this key already belongs to another account")
                raise errors.AlreadyExists("this key is in your account already").because(
                    Reason.SSH_KEY_EXISTS
                )
            if len(subject.ssh_keys) >= KEYS_MAX:
                raise errors.InvalidArgument(
                    f"an account cannot have more than {KEYS_MAX} SSH keys: remove one first"
                )
            return replace(subject, ssh_keys=(*subject.ssh_keys, key))

        await self._change(entity, add, {_maker_row(key.fingerprint): "\n".join(makers).encode() or None})

    async def remove_key(self, entity: str, fingerprint: str) -> None:
        """Removes a key. Raises NotFound if the entity does not have it."""

        def remove(subject: IdentitySubject) -> IdentitySubject:
            other_keys = tuple(key for key in subject.ssh_keys if key.fingerprint != fingerprint)
            if other_keys == subject.ssh_keys:
                raise errors.NotFound(f"this account has no key with the fingerprint {fingerprint[:60]!r}")
            return replace(subject, ssh_keys=other_keys)

        await self._change(entity, remove, {_maker_row(fingerprint): None})

    async def keys_held(self, entities: Sequence[str], marks: Set[str]) -> list[tuple[str, PersonalKey]]:
        """Returns owner and key for each key of `entities`, and each one that descends from `marks`."""
        storage = self._rows.storage
        descendants = set[str]()
        for row in list(storage.walk(f"{_MAKER}/")):
            if (entry := await storage.get(row)) and not marks.isdisjoint(entry.value.decode().splitlines()):
                descendants.add(unquote(row.partition("/")[2]))
        held_keys = []
        for id_ in sorted({*entities, *map(self._rows.index.key_owner, descendants)} - {""}):
            keys = entity.ssh_keys if (entity := await self._rows.get(ENTITY, id_)) else ()
            held_keys += [(id_, key) for key in keys if id_ in entities or key.fingerprint in descendants]
        return held_keys

    async def _change(
        self,
        entity: str,
        changed: Callable[[IdentitySubject], IdentitySubject],
        others: Mapping[str, bytes | None] = {},
    ) -> None:
        async def edit(draft: IdentityEdit) -> None:
            draft.others.update(others)
            draft.put(changed(_existing(await draft.get(ENTITY, entity))))

        await self._rows.change(edit)


def _maker_row(fingerprint: str) -> str:
    return f"{_MAKER}/{segment(fingerprint)}"


def _existing(entity: IdentitySubject | None) -> IdentitySubject:
    if entity is None:
        raise errors.NotFound("this identity was deleted")
    return entity


def _checked(field: str, text: str) -> str:
    """Returns a name or address unless git would refuse or change it."""
    if not text.isprintable() or len(text.encode()) > _TEXT_BYTES_MAX or set(text) & set("<>"):
        raise errors.InvalidArgument(
            f"{field}: must be at most {_TEXT_BYTES_MAX} bytes of printable characters, without < or >"
        )
    if text and field == "email" and not _EMAIL.fullmatch(text):
        raise errors.InvalidArgument("email: must be an address such as ann@example.org")
    if text and not any(map(str.isalnum, text)):
        raise errors.InvalidArgument(f"{field}: must contain a letter or digit")
    return text
