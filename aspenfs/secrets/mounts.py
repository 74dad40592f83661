"""The table of mounts: which engine answers for which paths.

One sealed row, since mounts are few. `Mount.storage` is a name that no other mount ever gets, so that a new
mount of the same path finds nothing of the former one.
"""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Entropy
from aspenfs.secrets.request import Engine
from aspenfs.secrets.storage import Storage

TABLE: Final = "mounts"
STORAGE_BYTES: Final = 8
MOUNTS_MAX: Final = 1_000
SEGMENTS_MAX: Final = 8  # of the path of a mount; routing tries each prefix
ATTEMPTS: Final = 10
Make = Callable[["Mount"], Engine]


@dataclass(frozen=True, slots=True)
class Mount:
    """`path` without '/' at the ends: "secret", "auth/approle"."""

    path: str
    type: str
    storage: str  # hexadecimal
    description: str = ""
    options: Mapping[str, str] = field(default_factory=dict)
    config: Mapping[str, Any] = field(default_factory=dict)

    @property
    def accessor(self) -> str:
        return f"{self.type}_{self.storage[:8]}"


class Mounts:
    """`make` gives the engine of a mount. `fixed`: those that are always there."""

    def __init__(self, storage: Storage, entropy: Entropy, make: Make, fixed: Sequence[Mount] = ()) -> None:
        self._storage, self._entropy, self._make = storage, entropy, make
        self._fixed = {mount.path: mount for mount in fixed}
        self._revision = -1
        self._table: dict[str, Mount] = {}
        self._engines: dict[str, Engine] = {}  # by storage

    async def table(self) -> Mapping[str, Mount]:
        stat = self._storage.stat(TABLE)
        if (stat.revision if stat is not None else 0) != self._revision:
            entry = await self._storage.get(TABLE)
            rows = json.loads(entry.value) if entry is not None else []
            self._table = {**self._fixed, **{row["path"]: Mount(**row) for row in rows}}
            kept = {mount.storage for mount in self._table.values()}
            self._engines = {name: engine for name, engine in self._engines.items() if name in kept}
            self._revision = entry.revision if entry is not None else 0
        return self._table

    @property
    def known(self) -> Collection[Mount]:
        """As of the last call of `table`."""
        return self._table.values()

    async def find(self, path: str) -> tuple[Mount, str] | None:
        """The mount that answers for a path, the longest one, and what is left of the path."""
        table = await self.table()
        parts = path.split("/")
        for count in range(min(len(parts), SEGMENTS_MAX), 0, -1):
            mount = table.get("/".join(parts[:count]))
            if mount is not None:
                return mount, "/".join(parts[count:])
        return None

    def engine(self, mount: Mount) -> Engine:
        engine = self._engines.get(mount.storage)
        if engine is None:
            engine = self._engines[mount.storage] = self._make(mount)
        return engine

    async def add(self, *wanted: Mount) -> None:
        """Each with a storage of its own, whatever it says. AlreadyExists if a path is taken or lies in one
        that is."""

        def change(table: dict[str, Mount]) -> None:
            for mount in wanted:
                _check_path(mount.path)
                taken = [path for path in table if _overlap(path, mount.path)]
                if taken:
                    raise errors.InvalidArgument(f"path is already in use at {taken[0]}/")
                storage = self._entropy.random_bytes(STORAGE_BYTES).hex()
                table[mount.path] = replace(mount, storage=storage)

        await self._change(change)

    async def move(self, source: str, target: str) -> None:
        """The same mount at another path."""
        _check_path(target)
        if source.startswith("auth/") != target.startswith("auth/"):
            raise errors.InvalidArgument("a mount cannot move into or out of auth/")

        def change(table: dict[str, Mount]) -> None:
            if source not in table or source in self._fixed:
                raise errors.InvalidArgument(f"no matching mount at {source}/")
            mount = table.pop(source)
            if any(_overlap(path, target) for path in table):
                raise errors.InvalidArgument(f"path in use at {target}/")
            table[target] = replace(mount, path=target)

        await self._change(change)

    async def remove(self, path: str) -> Mount | None:
        """The mount that was there; the caller sees to its rows."""
        removed: list[Mount] = []

        if path in self._fixed:
            raise errors.InvalidArgument(f"{path}/ cannot be removed")

        def change(table: dict[str, Mount]) -> None:
            removed[:] = [table.pop(path)] if path in table else []

        await self._change(change)
        return removed[0] if removed else None

    async def tune(self, path: str, config: Mapping[str, Any], description: str | None) -> None:
        def change(table: dict[str, Mount]) -> None:
            if path not in table:
                raise errors.InvalidArgument(f"cannot fetch sysview for path {path}/")
            mount = table[path]
            table[path] = replace(
                mount,
                config={**mount.config, **config},
                description=mount.description if description is None else description,
            )

        await self._change(change)

    async def _change(self, change: Callable[[dict[str, Mount]], None]) -> None:
        for _ in range(ATTEMPTS):
            table = dict(await self.table())
            revision = self._revision
            change(table)
            if len(table) > MOUNTS_MAX:
                raise errors.InvalidArgument(f"there are {MOUNTS_MAX} mounts, more may not be")
            changed = [mount for mount in table.values() if mount != self._fixed.get(mount.path)]
            rows = json.dumps([asdict(mount) for mount in changed]).encode()
            try:
                await self._storage.commit({TABLE: rows}, {TABLE: revision})
                return
            except errors.Conflict:
                continue
        raise errors.Conflict("the table of mounts changes all the time: try again")


def _check_path(path: str) -> None:
    """InvalidArgument for a path that no request could reach."""
    parts = path.split("/")
    if len(parts) > SEGMENTS_MAX or "\0" in path or any(part in ("", ".", "..") for part in parts):
        raise errors.InvalidArgument(
            f"not a path of a mount, which has 1 to {SEGMENTS_MAX} names: {path[:80]!r}"
        )


def _overlap(one: str, other: str) -> bool:
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")
