"""Reads the relations between entities, local users and groups from the names of rows (`rows.py`).

Reading needs no key and never waits, so the forge knows its users on a sealed node too.
"""

from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote, unquote

from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.listing import names_below
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.state_machine import levels
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end

IDENTITY: Final = EngineMount("identity", "identity", "0000000000000006", "identity store")
TOKEN: Final = "token_00000000"  # the accessor of auth/token
CHANGED: Final = "changed"
ROWS: Final = ENTRIES + bytes.fromhex(IDENTITY.storage)
_CHANGED_KEY: Final = ROWS + CHANGED.encode()


def segment(name: str) -> str:
    """Returns a name as one segment of a row's name."""
    return quote(name, safe="@:", errors="surrogatepass")


def generated_name(kind: str, id_: str) -> str:
    """Returns the name of an entity or group that no administrator has named."""
    return f"{kind}_{id_[:8]}"


class IdentityIndex:
    """The index rows of identity/. A method that looks for one id or name returns "" if there is none."""

    def __init__(self, store: Store) -> None:
        self._store = store

    @property
    def revision(self) -> int:
        """The revision of the last change of any identity; 0 if there has been none."""
        row = self._store.get(_CHANGED_KEY)
        return row.mod_revision if row is not None else 0

    @property
    def tells_groups_apart(self) -> bool:
        """Whether a new role `@NAME` means only the group of people, and `@unix:NAME` any Unix group.

        A single node need not rise to the level, since earlier releases admit nobody else by such roles.
        """
        # COMPAT(0.11.0): it refuses a role `@unix:NAME`.
        return self._store.level >= levels.UNIX_GROUP_ROLES or self._store.is_only_member

    def below(self, *parts: str, limit: int = 0) -> list[str]:
        """Returns the segments that follow `parts` in the names of rows: GROUP for a row in/ENTITY/GROUP."""
        prefix = "".join(f"{segment(part)}/" for part in parts)
        names = names_below(self._store, ROWS + prefix.encode(), "", limit)
        return [unquote(name.removesuffix("/")) for name in names]

    def one(self, *parts: str) -> str:
        """Returns the first segment that `below` finds, or ""."""
        return next(iter(self.below(*parts, limit=1)), "")

    def named(self, kind: str, name: str) -> str:
        """Returns the id of the entity or group with this name, in any case."""
        return self.one(f"{kind}-name", name.lower())

    def name_of(self, id_: str) -> str:
        return self.one("name", id_)

    def given_up_names(self) -> Iterator[tuple[str, int, str]]:
        """Yields each row of `former_names.py` as the name, the time, and the id of its former owner."""
        prefix = ROWS + b"former/"
        for key, _ in self._store.scan(prefix, prefix_end(prefix)):
            name, time_ns, owner = map(unquote, key[len(prefix) :].decode().split("/"))
            yield name, int(time_ns), owner

    def has_row(self, mount: EngineMount, name: str) -> bool:
        """Whether another engine has a row of this name."""
        return self._store.get(ENTRIES + bytes.fromhex(mount.storage) + name.encode()) is not None

    def is_disabled(self, entity: str) -> bool:
        return self._store.get(ROWS + f"disabled/{segment(entity)}".encode()) is not None

    def ends_by(self, entity: str, time_ns: int) -> bool:
        """Whether an entity that is still enabled has an end date up to this time."""
        until_s = self.one("ends", entity)
        return bool(until_s) and int(until_s) * 10**9 <= time_ns

    def account_of(self, entity: str) -> str:
        """Returns the user name or uid that is an entity's alias in auth/unix."""
        return self.one("account", entity)

    def key_owner(self, fingerprint: str) -> str:
        """Returns the id of the entity that has the SSH key with this fingerprint."""
        return self.one("ssh-key", fingerprint)

    def signature_of(self, entity: str) -> tuple[str, str]:
        """Returns the name and the address that an entity has set for its commits. Either may be empty."""
        full_name, _, email = self.one("signature", entity).partition("<")
        return full_name, email

    def of_account(self, uid: int | None, name: str) -> str:
        """Returns the id of a local user's entity, or "". Root has none.

        That is the first of:

        1. The entity that has the uid or the name as its alias in auth/unix.
        2. The entity of the same name.
        3. The entity that last gave the name up, if it is disabled or the account existed by then.

        The last two do not count if they are linked to another local user.
        """
        if uid == 0:
            return ""
        if linked := self.one("entity-alias", UNIX, str(uid)) or self.one("entity-alias", UNIX, name):
            return linked
        namesake = self.named("entity", name)
        if not namesake and (times := self.below("former", name.lower())):
            former = self.one("former", name.lower(), times[-1])
            former = self.one("merged", former) or former
            is_kept = self.one("former", f"user/{uid}", times[-1]) and self.name_of(former)
            namesake = former if is_kept or self.is_disabled(former) else ""
        return namesake if namesake and not self.account_of(namesake) else ""

    def local_groups(self, names: Iterable[str]) -> list[str]:
        """Returns the external groups that have one of these names or gids as their alias in auth/unix."""
        return [group for name in names if (group := self.one("group-alias", UNIX, name))]

    def group_names(self, entity: str, local_groups: Iterable[str]) -> set[str]:
        """Returns the names of all groups that contain `entity` or a local group, at any depth."""
        unvisited = [*self.below("in", entity), *self.local_groups(local_groups)]
        seen = set[str]()
        while unvisited:
            if (group := unvisited.pop()) not in seen:
                seen.add(group)
                unvisited += self.below("in", group)
        return {self.name_of(group) for group in seen} - {""}
