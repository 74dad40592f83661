"""Finds the owner of a stored name after renames, merges and deletions.

Whatever stores a name also stores a time. The name denotes the first entity or group that has given it up
since then, or else whoever has it now. So one commit moves all rights of an owner, also those in snapshots
and batch tokens, which nothing could rewrite. The rows are in clear, like all of `index.py`.

From feature level 5, the commit that renames, merges or deletes an entity or group also stores the former
name. Its time is later than `former-latest`, whatever the clock shows. These rows are never deleted.

1. A repository's settings, and a token without `identity`, store `former-latest` as `named_ns`. What earlier
   releases have stored counts as time 0, so the migration needs no pass that could be interrupted.
2. A stored name denotes the first owner that has given it up after that time, or else whoever has it now.
3. A name that was followed matches by id, so a host's user or group of the new name gains nothing. The next
   write of the settings stores it as `NAME/ID`.
4. Authors, reviews and LFS locks use their time of creation, and assignees that of their item's last event.
   For these alone, the clocks of the nodes matter.
5. A deletion also gives up `alias/NAME` for the entity's aliases in `unix` and `token` and for the id of an
   AppRole. That revokes the tokens with these names, and keeps the id from being used again.
6. A group also gives up `host/@NAME` if the serving host has such a group. Lists with that name then gain
   `@unix:NAME`.
7. A rename or merge also gives up `user/UID` for the local user of that name, who thereby stays with the
   entity.
8. Names that matter only to templates are given up as `used/NAME`, and aliases of `userpass` as
   `used/ACCESSOR/KEY`. `identity/reused_names.py` withholds a template whose value anybody else has given up.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Final, NamedTuple

from aspenfs.features.access.core.identity.index import IdentityIndex, segment

DELETED: Final = "deleted:"  # before the name of a deleted owner; no caller has such a name
ALIAS: Final = "alias/"  # before another name by which tokens have denoted a deleted entity
HOST: Final = "host/"  # before a given-up name that a group of the host had too
UNIX_GROUP: Final = "@unix:"  # before the name or gid of a host's group, in a list of people
PEOPLE_GROUP: Final = "@group:"  # before the id of a group of people
USED: Final = "used/"  # before a given-up name that only templates have used, or before ACCESSOR/KEY
_NAME_BYTES_MAX: Final = 256  # more than any name that is given up
_LISTABLE: Final = re.compile(r"[^ ,]{1,99}")  # what a list of people accepts


class OwnedName(str):
    """The present name of the entity or group with the id `owner`.

    Unlike a plain name, it does not match a host's user or group that is called the same.
    """

    owner: str

    @classmethod
    def of(cls, name: str, owner: str) -> OwnedName:
        owned = cls(name)
        owned.owner = owner
        return owned


class FormerOwner(NamedTuple):
    id: str
    until_ns: int


class FormerNames:
    """The names that were given up: an entity's in lower case, and a group's after an `@`."""

    def __init__(self, index: IdentityIndex) -> None:
        self.index = index

    @property
    def latest_ns(self) -> int:
        """When a name was last given up, or 0. Names are stored with this time, so clocks need not agree."""
        return int(self.index.one("former-latest") or 0)

    def owner(self, name: str, since_ns: int) -> FormerOwner | None:
        """Returns the first owner that has given `name` up after `since_ns`."""
        if len(name.encode(errors="replace")) > _NAME_BYTES_MAX:
            return None
        until = next((end_ns for end_ns in self.index.below("former", name) if int(end_ns) > since_ns), "")
        return FormerOwner(self.index.one("former", name, until), int(until)) if until else None

    def former_owners(self, name: str) -> Iterator[str]:
        """Yields the id of each owner that has given `name` up, or of the one into which it was merged."""
        for given_up in (name, USED + name):
            former = FormerOwner("", 0)
            while later := self.owner(given_up, former.until_ns):
                former = later
                yield self.index.one("merged", former.id) or former.id

    def had_other_owner(self, name: str, id_: str) -> bool:
        """Whether somebody has given `name` up who is not `id_`, and was not merged into it."""
        return any(owner != id_ for owner in self.former_owners(name))

    def follow(self, name: str, since_ns: int) -> str:
        """Returns what a name that was stored at `since_ns` has become.

        That is the name itself if nobody has given it up since, else its owner's present name as an
        `OwnedName`, or "deleted:NAME" if the owner is deleted.
        """
        if isinstance(name, OwnedName):
            owner = name.owner
        elif former := self.owner(name, since_ns):
            owner = former.id
        else:
            return name
        owner = self.index.one("merged", owner) or owner
        if not (present := self.index.name_of(owner)):
            return (DELETED + name)[:99]
        if name.startswith("@"):
            listed = f"@{present}" if _LISTABLE.fullmatch(present) else PEOPLE_GROUP + owner
            return OwnedName.of(listed, owner)
        return OwnedName.of(present.lower() if _LISTABLE.fullmatch(present) else f"entity:{owner}", owner)

    def host_groups(self, names: Iterable[str], since_ns: int = 0) -> list[str]:
        """Returns @unix:NAME for each @NAME that a host's group has shared with a group that gave it up."""
        plain = (name for name in names if name.startswith("@") and not isinstance(name, OwnedName))
        return [unix_form(name) for name in plain if self.owner(HOST + name, since_ns)]

    def of_new_role(self, name: str) -> str:
        """Returns what a list of people stores for a new entry: for `@NAME` the group of people, if any."""
        if name.startswith("@") and self.index.tells_groups_apart and (group := self.id_of(name)):
            return self.follow(OwnedName.of(name, group), 0)
        return name

    def id_of(self, name: str) -> str:
        """Returns the id of the entity or group that a result of `follow` denotes, or ""."""
        if isinstance(name, OwnedName):
            return name.owner
        return self.index.named("group" if name.startswith("@") else "entity", name.removeprefix("@"))


def last_name_finder(index: IdentityIndex) -> Callable[[str], str]:
    """Returns a function like `index.name_of` that also knows deleted entities and groups, for one report."""

    @cache
    def last_names() -> dict[str, str]:
        names = {}
        for given_up, _, owner in sorted(index.given_up_names(), key=lambda row: row[1]):
            name = given_up.removeprefix(USED)
            is_stand_in = not name.startswith("@") and ("/" in name or name.startswith("entity:"))
            if not is_stand_in:
                names[owner] = name.removeprefix("@")
        return names

    return lambda id_: index.name_of(id_) or last_names().get(id_, "")


def unix_form(name: str) -> str:
    """Returns `@unix:NAME` for `@NAME`."""
    return UNIX_GROUP + name.removeprefix("@")


def rows_giving_up(names: Iterable[str], owner: str, latest_ns: int, time_ns: int) -> dict[str, bytes | None]:
    """Returns the changes by which `owner` gives names up at `time_ns`, which must be after `latest_ns`."""
    rows = [f"former/{segment(name)}/{time_ns:020d}/{segment(owner)}" for name in names]
    return {f"former-latest/{latest_ns}": None, **dict.fromkeys((*rows, f"former-latest/{time_ns}"), b"")}
