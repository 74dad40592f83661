"""The mount table: which engine serves which paths.

It is a single sealed row, since mounts are few. `EngineMount.storage` is an id that is never reused, so a new
mount at the same path sees none of the previous one's rows.
"""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import chain
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsEngine
from aspenfs.features.access.core.storage import ENTRIES, EngineStorage
from aspenfs.seams import Entropy
from aspenfs.state_machine.retry import Retry

TABLE: Final = "mounts"
STORAGE_BYTES: Final = 8
MOUNTS_MAX: Final = 1_000
SEGMENTS_MAX: Final = 8  # of the path of a mount; routing tries each prefix
LEASE_TTL_S: Final = 2_764_800  # 768 h: Vault's default and longest TTL for a mount that is not tuned
TOKEN_TYPES: Final = ("default-service", "default-batch", "service", "batch")
EngineFactory = Callable[["EngineMount"], SecretsEngine]


class Tuning(NamedTuple):
    """The TTL limits and the token type of a mount.

    `bound_s` is its `max_lease_ttl` if one was set, else 0. Only such an explicit limit shortens what would
    otherwise outlive the system's limit: issuers, and secret IDs without a TTL.
    """

    default_s: int = LEASE_TTL_S
    bound_s: int = 0
    token_type: str = TOKEN_TYPES[0]
    lockout: Mapping[str, Any] | None = None  # see `features/access/core/logins/lockout.py`

    @property
    def max_s(self) -> int:
        return self.bound_s or LEASE_TTL_S


def capped_warning(name: str, asked_s: int, max_s: int) -> str:
    """Returns the warning for a TTL or period that a limit has shortened, in the words of Vault."""
    return (
        f'{name} of "{fields.show_duration(asked_s)}" exceeded the effective max_ttl of '
        f'"{fields.show_duration(max_s)}"; {name} value is capped accordingly'
    )


@dataclass(frozen=True, slots=True)
class EngineMount:
    """One entry of the mount table. `path` has no '/' at its ends: "secret", "auth/approle"."""

    path: str
    type: str
    storage: str  # hexadecimal
    description: str = ""
    options: Mapping[str, str] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)

    @property
    def accessor(self) -> str:
        return f"{self.type}_{self.storage[:8]}"

    @property
    def tuning(self) -> Tuning:
        return Tuning(
            default_s=self.config.get("default_lease_ttl") or LEASE_TTL_S,
            bound_s=self.config.get("max_lease_ttl") or 0,
            token_type=self.config.get("token_type") or TOKEN_TYPES[0],
            lockout=self.config.get("user_lockout_config"),
        )


class MountTable:
    """The mount table, with a cache of the mounts' engines.

    `make` creates the engine for a mount. `fixed` are the built-in mounts, which cannot be moved or removed.
    """

    def __init__(
        self, storage: EngineStorage, entropy: Entropy, make: EngineFactory, fixed: Sequence[EngineMount] = ()
    ) -> None:
        self._storage = storage
        self._entropy = entropy
        self._make = make
        self._fixed = {mount.path: mount for mount in fixed}
        self._fixed_storages = {mount.storage for mount in fixed}
        self._revision = -1
        self._table: dict[str, EngineMount] = {}
        self._engines: dict[str, SecretsEngine] = {}  # by storage
        self._content: set[bytes] = set()  # the prefixes for `is_content`

    async def table(self) -> Mapping[str, EngineMount]:
        """Returns the mounts by path. After a change, it drops the engines of removed or changed mounts."""
        if self.revision != self._revision:
            entry = await self._storage.get(TABLE)
            rows = json.loads(entry.value) if entry is not None else []
            former = {mount.storage: mount.options for mount in self._table.values()}
            self._table = {**self._fixed, **{row["path"]: EngineMount(**row) for row in rows}}
            unchanged = {
                mount.storage for mount in self._table.values() if mount.options == former.get(mount.storage)
            }
            self._engines = {name: engine for name, engine in self._engines.items() if name in unchanged}
            self._content = {
                ENTRIES + bytes.fromhex(row["storage"])
                for row in rows
                if not row["path"].startswith("auth/") and row["storage"] not in self._fixed_storages
            }
            self._revision = entry.revision if entry is not None else 0
        return self._table

    @property
    def revision(self) -> int:
        """The revision of the stored table, which `table` may not have read yet."""
        stat = self._storage.stat(TABLE)
        return stat.revision if stat is not None else 0

    @property
    def known(self) -> Collection[EngineMount]:
        """The mounts as of the last call of `table`, without reading the store."""
        return self._table.values()

    def is_content(self, key: bytes) -> bool:
        """Whether a row of the store is known to belong to an engine that is neither built in nor a login."""
        return key[: len(ENTRIES) + STORAGE_BYTES] in self._content

    async def find(self, path: str) -> tuple[EngineMount, str] | None:
        """Returns the mount that is the longest prefix of `path`, and the rest of the path; None if there is
        none.
        """
        table = await self.table()
        parts = path.split("/")
        for count in range(min(len(parts), SEGMENTS_MAX), 0, -1):
            mount = table.get("/".join(parts[:count]))
            if mount is not None:
                return mount, "/".join(parts[count:])
        return None

    async def has(self, mount: EngineMount) -> bool:
        """Whether the mount still exists, at whatever path."""
        table = await self.table()
        same = table.get(mount.path)  # tried first, since it has usually not moved
        return any(other.storage == mount.storage for other in chain([same] if same else [], table.values()))

    async def is_free(self, path: str) -> bool:
        """Whether a mount could be added at `path`. Raises InvalidArgument if it is not a valid
        mount path.
        """
        _check_path(path)
        return not any(_overlap(path, used_path) for used_path in await self.table())

    def engine(self, mount: EngineMount) -> SecretsEngine:
        engine = self._engines.get(mount.storage)
        if engine is None:
            engine = self._engines[mount.storage] = self._make(mount)
        return engine

    async def add(self, *wanted: EngineMount) -> None:
        """Adds mounts in one commit, giving each a new storage id. Raises InvalidArgument if a path overlaps
        another mount.
        """

        def change(table: dict[str, EngineMount]) -> None:
            for mount in wanted:
                _check_path(mount.path)
                _check_config(mount, mount.config)
                overlapping = [path for path in table if _overlap(path, mount.path)]
                if overlapping:
                    raise errors.InvalidArgument(f"path is already in use at {overlapping[0]}/")
                storage = self._entropy.random_bytes(STORAGE_BYTES).hex()
                table[mount.path] = replace(mount, storage=storage)

        await self._change(change)

    async def move(self, source: str, target: str) -> None:
        """Moves a mount to another path, keeping its storage."""
        _check_path(target)
        if source.startswith("auth/") != target.startswith("auth/"):
            raise errors.InvalidArgument("a mount cannot move into or out of auth/")

        def change(table: dict[str, EngineMount]) -> None:
            if source not in table or self._is_fixed(table[source]):
                raise errors.InvalidArgument(f"no matching mount at {source}/")
            mount = table.pop(source)
            if any(_overlap(path, target) for path in table):
                raise errors.InvalidArgument(f"path in use at {target}/")
            table[target] = replace(mount, path=target)

        await self._change(change)

    async def remove(self, path: str) -> EngineMount | None:
        """Removes the mount at `path` from the table and returns it, or None. The caller must delete its
        rows.
        """
        removed: list[EngineMount] = []  # by the last attempt
        if path in self._fixed and self._is_fixed((await self.table())[path]):
            raise errors.InvalidArgument(f"{path}/ cannot be removed")

        def change(table: dict[str, EngineMount]) -> None:
            removed[:] = [table.pop(path)] if path in table else []

        await self._change(change)
        return removed[0] if removed else None

    async def tune(
        self,
        path: str,
        config: Mapping[str, Any],
        description: str | None,
        options: Mapping[str, str] | None = None,
    ) -> None:
        """Adds `config` to the mount's own. `description` and `options` replace the mount's unless None."""

        def change(table: dict[str, EngineMount]) -> None:
            if path not in table:
                raise errors.InvalidArgument(f"cannot fetch sysview for path {path}/")
            mount = table[path]
            table[path] = replace(
                mount,
                config={**mount.config, **config},
                description=mount.description if description is None else description,
                options=mount.options if options is None else options,
            )
            _check_config(table[path], config)

        await self._change(change)

    def _is_fixed(self, mount: EngineMount) -> bool:
        """Whether a mount is built in. One that an earlier release has mounted at the same path hides it."""
        return mount.path in self._fixed and self._fixed[mount.path].storage == mount.storage

    async def _change(self, change: Callable[[dict[str, EngineMount]], None]) -> None:
        retry = Retry("too many concurrent changes to the mount table: try again")
        while retry.attempt():
            table = dict(await self.table())
            revision = self._revision
            change(table)
            if len(table) > MOUNTS_MAX:
                raise errors.InvalidArgument(f"cannot add another mount: the limit is {MOUNTS_MAX}")
            changed = [mount for mount in table.values() if mount != self._fixed.get(mount.path)]
            rows = json.dumps([asdict(mount) for mount in changed]).encode()
            try:
                await self._storage.commit({TABLE: rows}, {TABLE: revision})
                return
            except errors.Conflict:
                continue


def _check_path(path: str) -> None:
    """Raises InvalidArgument for a mount path that no request could reach."""
    parts = path.split("/")
    if len(parts) > SEGMENTS_MAX or "\0" in path or any(part in ("", ".", "..") for part in parts):
        raise errors.InvalidArgument(
            f"invalid mount path {path[:80]!r}: it must have 1 to {SEGMENTS_MAX} segments, none of them "
            "empty, . or .."
        )


def _check_config(mount: EngineMount, changed: Mapping[str, Any]) -> None:
    """Raises InvalidArgument if the settings in `changed` contradict the mount's others, or could have no
    effect.
    """
    default_s = mount.config.get("default_lease_ttl") or 0
    tuning = mount.tuning
    changes_ttl = changed.keys() & {"default_lease_ttl", "max_lease_ttl"}
    if changes_ttl and 0 < tuning.bound_s < default_s:
        raise errors.InvalidArgument(
            f"default_lease_ttl of {fields.show_duration(default_s)} is greater than the mount's "
            f"max_lease_ttl of {fields.show_duration(tuning.max_s)}: set both"
        )
    if tuning.token_type not in TOKEN_TYPES:
        raise errors.InvalidArgument(f"token_type: must be one of {', '.join(TOKEN_TYPES)}")
    has_login = mount.path.startswith("auth/") and mount.type not in ("token", "unix")
    if tuning.token_type != TOKEN_TYPES[0] and not has_login:
        raise errors.InvalidArgument("token_type: can only be set for an auth method with a login")


def _overlap(one: str, other: str) -> bool:
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")
