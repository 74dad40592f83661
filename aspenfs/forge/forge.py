"""All repositories: finding, making, renaming and deleting them, and their settings."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final
from weakref import WeakValueDictionary

from aspenfs import errors
from aspenfs.forge import policy_file, rows
from aspenfs.forge.changing import RefChange, change_refs
from aspenfs.forge.default_branch import DEFAULT_BRANCH
from aspenfs.forge.names import HEADS, check_ref, check_repository
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.forge.plan import attempts
from aspenfs.forge.policy import Settings, changed, pack_settings, read_settings
from aspenfs.forge.ports import Chunks, Who
from aspenfs.forge.repository import Repository
from aspenfs.forge.texts import check_line
from aspenfs.forge.tracker import Merger, Tracker
from aspenfs.kv import levels
from aspenfs.kv.store import Store
from aspenfs.kv.types import (
    Compare,
    Event,
    absent,
    delete,
    delete_range,
    prefix_end,
    put,
    range_empty,
)
from aspenfs.seams import Clock, Entropy

# Release 0.1.0 finds no row that names the chunks of packs, so its `aspen check --repair` would free them.
LEVEL: Final = levels.FIRST + 1
SWEPT_ROWS: Final = 200  # by one transaction


class Forge:
    """`apply` is called with each change of the keyspace, `forget` when the state is another one."""

    def __init__(
        self, store: Store, chunks: Chunks, clock: Clock, entropy: Entropy, host: Callable[[], str],
        merger: Merger | None = None,
    ) -> None:  # fmt: skip
        self._merger = merger
        self.store, self.chunks, self.clock, self._entropy, self.host = store, chunks, clock, entropy, host
        self._open: dict[bytes, Repository] = {}

    def apply(self, revision: int, events: Sequence[Event], origin: object = None) -> None:
        """An observer of the store."""
        for event in events:
            key = event.key
            if key.startswith(rows.KEYSPACE):
                found = self._open.get(key[3 : 3 + rows.ID_BYTES]) if key[:3] != rows.NAME else None
                if found is not None:
                    if key[:3] == rows.SETTINGS and event.record is None:
                        del self._open[found.id]
                    else:
                        found.apply(event, revision)

    def forget(self) -> None:
        """Repositories that a task holds, as a push or a mirror does, are brought up to date."""
        held = WeakValueDictionary(self._open)
        self._open.clear()
        for identity, repository in held.items():
            if self.store.get(rows.SETTINGS + identity) is not None:
                self._open[identity] = repository
                _reload(repository)

    # --- finding ---

    def by_id(self, identity: bytes) -> Repository:
        """Stale: it was deleted."""
        found = self._open.get(identity)
        if found is None:
            if self.store.get(rows.SETTINGS + identity) is None:
                raise errors.Stale("the repository was deleted")
            found = self._open[identity] = Repository(self.store, self.chunks, identity)
        return found

    def find(self, name: str) -> Repository:
        """NotFound."""
        record = self.store.get(rows.NAME + name.removesuffix(".git").encode(errors="replace"))
        if record is None:
            raise errors.NotFound(f"there is no repository {name}")
        return self.by_id(record.value)

    def names(self, folder: str = "") -> list[str]:
        """Of all repositories below a folder, in order."""
        start = rows.NAME + (f"{folder}/".encode() if folder else b"")
        found = self.store.range(start, prefix_end(start), keys_only=True)
        return [key[len(rows.NAME) :].decode() for key, _ in found]

    def tracker(self, repository: Repository) -> Tracker:
        """The issues, patches and checks of a repository. It has no state of its own."""
        return Tracker(repository, self.clock, self._entropy, self._merger)

    # --- changing ---

    async def create(self, name: str, who: Who, **settings: Any) -> Repository:
        """`settings` as in `change`, and `branch`, the default one. AlreadyExists, UpgradeNeeded."""
        name = check_repository(name)
        is_chosen, head = "branch" in settings, _head(settings.pop("branch", DEFAULT_BRANCH))
        first = Settings(name, writers=(who.name,), admins=(who.name,), created_ns=self.clock.time_ns())
        wanted = changed(replace(first, is_branch_chosen=is_chosen), settings)
        await self.store.require_level(LEVEL)
        identity = self._entropy.random_bytes(rows.ID_BYTES)
        result = await self.store.txn(
            [absent(rows.SETTINGS + identity), absent(rows.NAME + name.encode()), *self._apart(name)],
            [
                put(rows.NAME + name.encode(), identity),
                put(rows.SETTINGS + identity, pack_settings(wanted)),
                put(rows.REF + identity + b"HEAD", head),
            ],
        )
        if not result.succeeded:
            self._explain(name)
        return self.by_id(identity)

    def _apart(self, name: str) -> list[Compare]:
        """A repository is no folder of others: forge/team/ would be both."""
        parts = name.split("/")
        start = rows.NAME + f"{name}/".encode()
        above = [absent(rows.NAME + "/".join(parts[:count]).encode()) for count in range(1, len(parts))]
        return [*above, range_empty(start, prefix_end(start))]

    def _explain(self, name: str) -> None:
        if self.store.get(rows.NAME + name.encode()) is not None:
            raise errors.AlreadyExists(f"there is a repository {name} already")
        if self.names(name):
            raise errors.AlreadyExists(f"{name} is a folder: {self.names(name)[0]} lies in it")
        raise errors.AlreadyExists(f"a part of {name} is a repository, and no folder")

    async def change(self, name: str, who: Who, **settings: Any) -> Settings:
        """Sets `branch`, and the fields of `Settings` that `policy.changed` takes. For admins."""
        repository = self.find(name)
        head = _head(settings.pop("branch")) if "branch" in settings else None
        repository.settings.check_admin(who, "change it")
        changed(repository.settings, settings)  # a wrong value must not leave half a change
        if head is not None:
            change = RefChange(b"HEAD", repository.refs.get(b"HEAD"), head)
            await change_refs(repository, [change], who, self.clock.time_ns())
        return await self._set(repository, who, settings)

    async def set_policy(self, name: str, who: Who, text: str, expected: str | None = None) -> Settings:
        """Replaces the policy by that of a file, and waits for the commit.

        Stale: `expected` is not what `policy_file.render` gives for the policy in force."""
        await self.store.barrier()
        repository = self.find(name)
        repository.settings.check_admin(who, "change its policy")
        settings = await self._set(repository, who, policy_file.parse(text), expected)
        await self.store.committed(self.store.revision)
        return settings

    async def _set(
        self, repository: Repository, who: Who, wanted: dict[str, Any], expected: str | None = None
    ) -> Settings:
        for _ in attempts("the repository"):
            same, former = _administered(repository, who, "change it")
            if expected is not None and expected != policy_file.render(former):
                raise errors.Stale(f"the policy of {former.name} has changed: read it again")
            settings = changed(former, wanted)
            row = put(rows.SETTINGS + repository.id, pack_settings(settings))
            if settings == former or (await self.store.txn([same], [row])).succeeded:
                break
        return settings

    async def rename(self, name: str, new_name: str, who: Who) -> None:
        """Open files of the repository stay valid. AlreadyExists."""
        new_name = check_repository(new_name)
        repository = self.find(name)
        for _ in attempts(name):
            same, former = _administered(repository, who, "rename it")
            old_key, new_key = rows.NAME + former.name.encode(), rows.NAME + new_name.encode()
            moved = pack_settings(replace(former, name=new_name))
            result = await self.store.txn(
                [same, absent(new_key), *self._apart(new_name)],
                [delete(old_key), put(new_key, repository.id), put(rows.SETTINGS + repository.id, moved)],
            )
            if result.succeeded:
                return
            if repository.same_settings() == same:
                self._explain(new_name)

    async def delete(self, name: str, who: Who) -> None:
        """At once it is gone for everybody; then its rows go, step by step."""
        repository = self.find(name)
        for _ in attempts(name):
            same, former = _administered(repository, who, "delete it")
            gone = put(rows.SETTINGS + repository.id, pack_settings(replace(former, deleted=True)))
            if (await self.store.txn([same], [delete(rows.NAME + former.name.encode()), gone])).succeeded:
                break
        await self.sweep(repository)

    async def sweep(self, repository: Repository) -> None:
        """Removes all rows of a deleted repository; may be begun again after any of them."""
        identity = repository.id
        for kind in (rows.PACK, rows.LOOSE):
            start = kind + identity
            for key, _ in self.store.range(start, prefix_end(start), keys_only=True):
                await repository.shelf.remove(kind, key[len(start) :])
        await repository.shelf.remove_parts_without_pack(2**63)
        for kind in rows.PLAIN:
            start = kind + identity
            while found := self.store.range(start, prefix_end(start), limit=SWEPT_ROWS, keys_only=True):
                await self.store.txn([], [delete_range(start, found[-1][0] + b"\0")])
                await self.chunks.yield_to_loop()
        last = (rows.CHANGES, rows.COUNTS, rows.COLLECTION, rows.MIRROR, rows.SETTINGS)
        await self.store.txn([], [delete(kind + identity) for kind in last])

    async def sweep_deleted(self) -> None:
        """Finishes the deletions that a node began before it ended."""
        for key, record in self.store.range(rows.SETTINGS, prefix_end(rows.SETTINGS)):
            if read_settings(record.value).deleted and self.store.get(key) is not None:
                await self.sweep(self.by_id(key[len(rows.SETTINGS) :]))


def _reload(repository: Repository) -> None:
    store = repository.store
    for kind, names in ((rows.REF, repository.refs.known), (rows.PACK, repository.packs)):
        start = kind + repository.id
        found = dict.fromkeys(start + name for name in names) | dict(store.range(start, prefix_end(start)))
        for key, record in found.items():
            repository.apply(Event(key, record, None), store.revision)
    repository.objects_version = store.revision


def _administered(repository: Repository, who: Who, action: str) -> tuple[Compare, Settings]:
    """The settings, if they make the user an admin, and the compare that they still hold."""
    settings = repository.settings
    settings.check_exists()
    settings.check_admin(who, action)
    return repository.same_settings(), settings


def _head(branch: Any) -> bytes:
    return SYMBOLIC + check_ref(HEADS + check_line("branch", branch).encode())
