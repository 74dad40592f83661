"""Locks a user or a role out after repeated failed logins, as Vault's `user_lockout_config` does.

Each node counts failures in its memory, and only for names that exist. A lock holds on that node at once, and
`save` publishes it later: a login that waited for a commit would show that its name exists. For the same
reason a locked name gets the answer of a wrong password.

    lockout/DIGEST      the alias, the time of its last lock or unlock, and which of the two it was
"""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.mounts import EngineMount, MountTable, Tuning
from aspenfs.features.access.core.request import DONE, JSON, SecretsResponse
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.access.core.tokens.digests import CredentialDigests
from aspenfs.seams import Clock, Entropy

SETTING: Final = "user_lockout_config"
# Whether an untuned mount locks. AppRole was released without a lockout, and one program with an expired
# secret ID would lock out all others of its role.
BY_DEFAULT: Final = {"userpass": True, "approle": False}
_S: Final = 1_000_000_000


class LockoutSettings(NamedTuple):
    """A mount's `user_lockout_config`, with Vault's names and defaults. Times are in seconds."""

    lockout_threshold: int = 5
    lockout_duration: int = 900
    lockout_counter_reset_duration: int = 900
    lockout_disable: bool = False


def changed_settings(kind: str, former: JSON, given: JSON) -> JSON:
    """Returns the stored settings of a mount of the type `kind` after a request; 0 means the default.

    Raises InvalidArgument for an invalid value, or if that type has no lockout.
    """
    if kind not in BY_DEFAULT:
        raise errors.InvalidArgument(f"{SETTING}: only {' and '.join(BY_DEFAULT)} support user lockout")
    readers: Any = (fields.integer, fields.duration_s, fields.duration_s, fields.boolean)
    settings = LockoutSettings(**former)._asdict()
    for (name, default), read in zip(LockoutSettings()._asdict().items(), readers, strict=True):
        if given.get(name) not in (None, ""):
            settings[name] = read(given, name) or default
    if settings["lockout_threshold"] < 0:
        raise errors.InvalidArgument("lockout_threshold cannot be negative")
    return settings


class _Failures(NamedTuple):
    """The recent failures of one alias. They are void once its row no longer has `revision`."""

    alias: str
    number: int
    last_ns: int
    revision: int


class Lockouts:
    """The locks of one mount of the type `kind`."""

    def __init__(
        self, kind: str, storage: EngineStorage, clock: Clock, entropy: Entropy, tuned: Callable[[], Tuning]
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._tuned = tuned
        self._untuned = LockoutSettings(lockout_disable=not BY_DEFAULT[kind])
        self._digests = CredentialDigests(storage, entropy)
        self._failures: dict[str, _Failures] = {}  # by row

    @property
    def _settings(self) -> LockoutSettings:
        tuned = self._tuned().lockout
        return LockoutSettings(**tuned) if tuned else self._untuned

    async def is_locked(self, alias: str) -> bool:
        return not await self.admits(alias, None)

    async def admits(self, alias: str, is_right: bool | None) -> bool:
        """Returns whether `alias` is free of a lock, and if so counts an attempt unless `is_right` is None.

        Nothing is awaited between the check and the count, so parallel guesses cannot pass the threshold.
        """
        if self._settings.lockout_disable:
            return True
        row = await self._row(alias)
        if await self._locked_alias(row) is not None:
            return False
        number = self._counted(row)
        if number >= self._settings.lockout_threshold:
            return False
        if is_right:
            self._failures.pop(row, None)
        elif is_right is not None:  # a wrong attempt
            self._failures[row] = _Failures(alias, number + 1, self._clock.time_ns(), self._revision(row))
        return True

    async def save(self) -> None:
        """Publishes this node's new locks, and forgets the failures that no longer count."""
        for row in list(self._failures):
            if not (number := self._counted(row)):
                self._failures.pop(row, None)
            elif number >= self._settings.lockout_threshold:
                alias, _, last_ns, revision = self._failures[row]
                with suppress(errors.Conflict):  # another node has locked or unlocked it
                    await self._storage.commit({row: _packed(alias, last_ns, True)}, {row: revision})

    async def locked(self) -> list[str]:
        """Returns the aliases that are locked now."""
        if self._settings.lockout_disable:
            return []
        await self.save()
        aliases = [await self._locked_alias(row) for row in self._storage.walk("lockout/")]
        return sorted(alias for alias in aliases if alias is not None)

    async def unlock(self, alias: str) -> None:
        """Ends a lock. The row is written in any case, since its new revision voids every node's count."""
        await self._storage.commit({await self._row(alias): _packed(alias, self._clock.time_ns(), False)})

    async def tidy(self) -> None:
        """Removes the rows that are older than a lock lasts."""
        for row in self._storage.walk("lockout/"):
            entry = await self._storage.get(row)
            if entry is not None and not self._is_recent(json.loads(entry.value)["time_ns"]):
                with suppress(errors.Conflict):
                    await self._storage.commit({row: None}, {row: entry.revision})

    async def _row(self, alias: str) -> str:
        return f"lockout/{await self._digests.of(alias)}"

    def _revision(self, row: str) -> int:
        stat = self._storage.stat(row)
        return stat.revision if stat is not None else 0

    def _is_recent(self, time_ns: int) -> bool:
        return self._clock.time_ns() < time_ns + self._settings.lockout_duration * _S

    async def _locked_alias(self, row: str) -> str | None:
        """Returns the alias of a row that holds a lock in force, else None."""
        while True:
            entry = await self._storage.get(row)
            revision_read = entry.revision if entry is not None else 0
            if self._revision(row) == revision_read:  # or else `save` has written it meanwhile
                break
        stored = json.loads(entry.value) if entry is not None else None
        if stored and stored["is_locked"] and self._is_recent(stored["time_ns"]):
            alias: str = stored["alias"]
            return alias
        return None

    def _counted(self, row: str) -> int:
        """Returns the number of failures on this node that still count."""
        known = self._failures.get(row)
        settings = self._settings
        if known is None or known.revision != self._revision(row):
            return 0
        if known.number >= settings.lockout_threshold:
            return known.number if self._is_recent(known.last_ns) else 0
        reset_ns = known.last_ns + settings.lockout_counter_reset_duration * _S
        return known.number if self._clock.time_ns() < reset_ns else 0


def _packed(alias: str, time_ns: int, is_locked: bool) -> bytes:
    return json.dumps({"alias": alias, "time_ns": time_ns, "is_locked": is_locked}).encode()


async def of_mounts(mounts: MountTable) -> list[tuple[EngineMount, Lockouts]]:
    """Returns each mount whose type has a lockout, with its engine's `lockouts`."""
    lockable = [mount for mount in (await mounts.table()).values() if mount.type in BY_DEFAULT]
    return [(mount, mounts.engine(mount).lockouts) for mount in lockable]  # type: ignore[attr-defined]


async def list_locked(mounts: MountTable, data: JSON) -> SecretsResponse:
    """Handles sys/locked-users."""
    wanted = fields.text(data, "mount_accessor", "")
    by_accessor = {}
    for mount, lockouts in await of_mounts(mounts):
        if wanted in ("", mount.accessor) and (aliases := await lockouts.locked()):
            by_accessor[mount.accessor] = aliases
    total = sum(map(len, by_accessor.values()))
    shown = [
        {"mount_accessor": accessor, "counts": len(aliases), "alias_identifiers": aliases}
        for accessor, aliases in by_accessor.items()
    ]
    root = {"namespace_id": "root", "namespace_path": "", "counts": total, "mount_accessors": shown}
    return SecretsResponse(data={"by_namespace": [root] if total else [], "total": total})


async def unlock(mounts: MountTable, mount_accessor: str, alias_identifier: str) -> SecretsResponse:
    """Handles sys/locked-users/ACCESSOR/unlock/ALIAS. As in Vault, the alias need not be locked."""
    for mount, lockouts in await of_mounts(mounts):
        if mount.accessor == mount_accessor:
            await lockouts.unlock(alias_identifier.lower() if mount.type == "userpass" else alias_identifier)
            return DONE
    raise errors.InvalidArgument(
        "mount_accessor: no auth method with a lockout has this accessor; see sys/auth"
    )
