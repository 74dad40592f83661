"""Mirrors: periodically fetches a repository from a remote, or pushes it to one.

A mirror runs only on the node where it was set up, as the daemon's user and with that user's git
configuration and SSH keys. On another host a path or address may mean something else, and the person who set
the mirror up may have no rights. No credentials are stored.
"""

import logging
import os
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Final

import msgpack
import trio

from aspenfs import errors
from aspenfs.features.forge.core import remotes, rows
from aspenfs.features.forge.core.formats import OBJECT_ID, SHA256
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.names import TAGS, printable_ref
from aspenfs.features.forge.core.objects.gc_state import SECOND_NS
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.refs.mirrored import BY_MIRROR, pushed_since
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.rows import MIRROR
from aspenfs.features.forge.service import lfs
from aspenfs.features.forge.service.git.git_process import LONG_S, capture_git
from aspenfs.features.forge.service.git.pack_cache import while_room_lasts
from aspenfs.features.forge.service.git.scratch import scratch_in
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.service.lfs_mirror import LfsMirror
from aspenfs.host import presence
from aspenfs.host.loop import recurring
from aspenfs.limits import MIB
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, delete, exists, prefix_end, put

log = logging.getLogger(__name__)

EVERY_S_MIN: Final = 10
AT_ONCE_MAX: Final = 4  # in the background, on one host
LIST_S: Final = 120
LISTING_BYTES_MAX: Final = 64 * MIB
ERROR_CHARS_MAX: Final = 500
_BATCH: Final = 20  # refs in one transaction
_PUSHED_HERE: Final = "was pushed here: push it to the source, or drop it with --stop and a new mirror"
_OPTIONS: Final = (
    "fetch.unpackLimit=1", "gc.auto=0", "maintenance.auto=false", "core.hooksPath=/dev/null",
    "http.lowSpeedLimit=1", "http.lowSpeedTime=300",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Mirror:
    """The settings of a repository's mirror, and the result of its last update."""

    address: str
    node: int  # the node that runs the mirror
    every_s: int = 3600  # 0 means only on request
    push: bool = False  # whether it pushes to the address, instead of fetching from it
    prune: bool = True  # whether it deletes the refs that the source lacks
    tried_ns: int = 0
    succeeded_ns: int = 0
    changed: int = 0  # the number of refs that the last successful update changed
    error: str = ""  # why the last update failed, or empty
    # Whether the LFS objects of all mirrored commits are copied, so that only new commits need a search.
    has_copied_lfs: bool = False
    since_ns: int = 0  # no update drops commits that were pushed to this repository after this time


def find(repository: Repository) -> Mirror | None:
    record = repository.store.get(MIRROR + repository.id)
    return None if record is None else _read(record.value)


def all_mirrors(forge: Forge) -> dict[bytes, Mirror]:
    """Returns the mirrors of all nodes, by the ids of their repositories."""
    mirror_rows = forge.store.range(MIRROR, prefix_end(MIRROR))
    return {key.removeprefix(MIRROR): _read(record.value) for key, record in mirror_rows}


def task_part(identity: bytes) -> str:
    """Returns the name under which the status of recurring tasks lists a repository's mirror."""
    return f"repository {identity.hex()}"


def due_mirrors(forge: Forge) -> list[bytes]:
    """Returns the repository ids of the mirrors that this node must update now, the longest waiting first."""
    now_ns = forge.clock.time_ns()
    due = []
    for identity, mirror in all_mirrors(forge).items():
        is_scheduled_here = mirror.node == forge.store.node_id and mirror.every_s > 0
        waited_ns = abs(now_ns - mirror.tried_ns)  # a clock that is set back must not stop the mirror
        if is_scheduled_here and waited_ns >= mirror.every_s * SECOND_NS:
            due.append((mirror.tried_ns, identity))
    return [identity for _, identity in sorted(due)]


async def save(repository: Repository, mirror: Mirror | None) -> None:
    """Writes a repository's mirror row, or deletes it for None. Raises Stale if the repository is gone."""
    key = MIRROR + repository.id
    row = delete(key) if mirror is None else put(key, msgpack.packb(asdict(mirror)))
    if not (await repository.store.txn([exists(rows.SETTINGS + repository.id)], [row])).succeeded:
        raise errors.Stale("the repository was deleted")


async def update(forge: Forge, host: GitHost, repository: Repository) -> None:
    """Runs a mirror of this node once, and records the result in its row."""
    key = MIRROR + repository.id
    async with host.mirroring.setdefault(repository.id, trio.Lock()):
        await forge.store.barrier()
        record = forge.store.get(key)
        if record is None:
            return
        mirror = _read(record.value)
        if mirror.node != forge.store.node_id:
            return
        attempt = _Update(forge, host, repository, mirror)
        mirror = replace(mirror, since_ns=attempt.since_ns)
        try:
            changed = await attempt.run()
            if attempt.not_copied:
                raise errors.NotFound(f"the refs are mirrored, but not {attempt.not_copied}")
            mirror = replace(mirror, succeeded_ns=forge.clock.time_ns(), changed=changed, error="")
            recurring.MIRRORS.succeeded(task_part(repository.id))
        except (errors.AspenError, OSError) as error:
            cause = _printable_cause(error)
            if cause != mirror.error:
                log.warning("mirror failed repository=%s: %s", repository.settings.name, cause)
            mirror = replace(mirror, error=cause)
            recurring.MIRRORS.failed(cause, task_part(repository.id), has_condition=True)
        mirror = replace(mirror, tried_ns=forge.clock.time_ns(), has_copied_lfs=attempt.has_copied_lfs)
        # If the mirror was changed or stopped meanwhile, the result must not undo that.
        is_unchanged = compare_mod_revision(key, EQUAL, record.mod_revision)
        await forge.store.txn([is_unchanged], [put(key, msgpack.packb(asdict(mirror)))])


def _printable_cause(error: Exception) -> str:
    """Returns an error's text as one line without credentials or control characters. A remote wrote it."""
    line = " ".join(remotes.without_credentials(str(error)).split())[:ERROR_CHARS_MAX]
    return "".join(char if char.isprintable() else "?" for char in line)


class _Update:
    """One update of a mirror. `update` stores its public fields afterwards, even if `run` has raised."""

    def __init__(self, forge: Forge, host: GitHost, repository: Repository, mirror: Mirror) -> None:
        self._forge = forge
        self._host = host
        self._repository = repository
        self._mirror = mirror
        self._transfer = ("--quiet", "--prune" if mirror.prune else "--no-prune", "--", mirror.address)
        self._lfs = LfsMirror(repository, mirror.address, host.directory, _git)
        # False while LFS objects are being copied, so that the update after a failure searches all commits.
        self.has_copied_lfs = mirror.has_copied_lfs
        self.not_copied = ""  # describes the LFS objects that could not be copied
        self.since_ns = mirror.since_ns or mirror.tried_ns or forge.clock.time_ns()

    async def run(self) -> int:
        """Fetches or pushes once, and returns the number of refs that changed.

        Both sides' refs are compared first, so that nothing is copied without need.
        """
        async with scratch_in(self._host.directory) as empty:
            remote = await _list(empty.path, self._mirror.address)
        local_refs = {
            name: value
            for name, value in self._repository.refs.known.items()
            if name.startswith(remotes.NAMESPACES)
        }
        if self._mirror.push:
            return await self._update_remote(local_refs, remote.refs)
        return await self._update_repository(local_refs, remote)

    async def _update_remote(self, local_refs: dict[bytes, bytes], remote_refs: dict[bytes, bytes]) -> int:
        changes = self._differences(remote_refs, local_refs)
        if changes or not self._mirror.has_copied_lfs:
            async with self._host.git.of(self._repository) as path:
                await self._push(path, local_refs, remote_refs)
        return len(changes)

    async def _update_repository(self, local_refs: dict[bytes, bytes], remote: remotes.RemoteRefs) -> int:
        """Fetches the objects, and then changes the refs in batches, HEAD last.

        If some refs are refused, it changes the others and then raises NotPermitted.
        """
        repository = self._repository
        changes: list[RefChange] = []
        if self._differences(local_refs, remote.refs) or not self._mirror.has_copied_lfs:
            fetched_refs = await self._fetch(local_refs, remote)
            changes = self._differences(local_refs, fetched_refs)

        diverged_refs = await self._diverged_refs(changes)
        refusals = [f"{printable_ref(name)} {_PUSHED_HERE}" for name in sorted(diverged_refs)]
        allowed = [change for change in changes if change.name not in diverged_refs]
        former_head = repository.refs.get(b"HEAD")
        for start in range(0, len(allowed), _BATCH):
            refusals += await self._change(allowed[start : start + _BATCH])

        count = len(changes)
        if remote.head is not None:
            wanted_head = SYMBOLIC + remote.head
            head = repository.refs.get(b"HEAD")  # read again, since the first branch may have moved it
            if head != wanted_head:
                refusals += await self._change([RefChange(b"HEAD", head, wanted_head)])
            if former_head != wanted_head:
                count += 1
        if refusals:
            raise errors.NotPermitted(f"{len(refusals)} of {count} refs did not change: {refusals[0]}")
        return count

    async def _diverged_refs(self, changes: list[RefChange]) -> set[bytes]:
        """Returns the refs whose change would drop commits that somebody pushed here after `since_ns`."""
        existing_refs = [change.name for change in changes if change.old]
        locally_pushed_refs = await pushed_since(self._repository, existing_refs, self.since_ns)
        diverged_refs = set()
        for change in changes:
            if change.name in locally_pushed_refs and not await self._is_fast_forward(change):
                diverged_refs.add(change.name)
        return diverged_refs

    async def _is_fast_forward(self, change: RefChange) -> bool:
        name, old, new = change
        if old and new and OBJECT_ID.fullmatch(old) and not name.startswith(TAGS):
            with suppress(errors.InvalidArgument):
                return await is_ancestor(self._repository, old, new)
        return False

    def _differences(self, target: dict[bytes, bytes], source: dict[bytes, bytes]) -> list[RefChange]:
        """Returns the ref changes that make `target` equal to `source`.

        Deletions come first, because deleting a branch `a` makes room for `a/b`.
        """
        gone = [name for name in target if name not in source] if self._mirror.prune else []
        if gone and not source:
            raise errors.NotPermitted("the source has no refs at all, so nothing was pruned")
        differing = [name for name, value in source.items() if target.get(name) != value]
        return [RefChange(name, target.get(name), source.get(name)) for name in gone + differing]

    async def _new_pointers(
        self, path: Path, source: dict[bytes, bytes], target: dict[bytes, bytes]
    ) -> set[Pointer]:
        """Returns the LFS pointers in the history of the refs `source` whose objects the target may lack."""
        known = target.values() if self._mirror.has_copied_lfs else ()
        excluded = (b"^" + value for value in known if not value.startswith(SYMBOLIC))  # for `git rev-list`
        return await lfs.find_pointers(path, [*source.values(), *excluded])

    async def _push(
        self, path: Path, local_refs: dict[bytes, bytes], remote_refs: dict[bytes, bytes]
    ) -> None:
        """Pushes the LFS objects, which some servers demand first, and then the refs in any case."""
        self.has_copied_lfs = False
        try:
            copy = await _list(path, ".")
            pointers = await self._new_pointers(path, copy.refs, remote_refs)
            self.not_copied = await self._lfs.push(pointers)
            self.has_copied_lfs = True
        except (errors.Unavailable, errors.NoSpace) as error:
            self.not_copied = f"the content of Git LFS files: {error}"
        if not self._differences(remote_refs, local_refs):
            return
        try:
            await _git(path, "push", *self._transfer, *remotes.REFSPECS)
        except errors.Unavailable as error:
            # An empty target shows no ids, and git before 2.41 calls its other format a protocol error.
            if not remote_refs and self._repository.object_format is SHA256:
                raise errors.Unavailable(f"check that the target uses SHA-256 too; {error}") from None
            raise

    async def _fetch(self, local_refs: dict[bytes, bytes], remote: remotes.RemoteRefs) -> dict[bytes, bytes]:
        """Fetches and stores the remote's new objects. Returns the refs that the repository should have."""
        copied_ns = self._forge.clock.time_ns()
        arriving = remote.object_format if remote.refs else self._repository.object_format
        async with self._host.git.receiving(self._repository, arriving) as path:
            former_packs = set((path / "objects/pack").glob("*.pack"))
            fetch = ("fetch", "--no-tags", "--update-shallow", *self._transfer, *remotes.REFSPECS)
            await while_room_lasts(path, lambda: _git(path, *fetch))
            if presence.exists(path / "shallow"):
                raise errors.NotSupported(remotes.SHALLOW)
            for pack in set((path / "objects/pack").glob("*.pack")) - former_packs:
                await self._host.take_pack(self._repository, pack, copied_ns, arriving)
            wanted = (await _list(path, ".")).refs
            self.has_copied_lfs = False
            pointers = await self._new_pointers(path, wanted, local_refs)
        self.not_copied = await self._lfs.fetch(pointers, self._forge.clock)
        self.has_copied_lfs = not self.not_copied
        return wanted

    async def _change(self, changes: list[RefChange]) -> list[str]:
        """Applies ref changes, and returns the reason for each refused one."""
        await trio.lowlevel.checkpoint()
        if find(self._repository) != self._mirror:
            raise errors.Stale("the mirror was changed or stopped meanwhile")
        who = ROOT_USER._replace(host=self._forge.host(), token=BY_MIRROR)
        try:
            await change_refs(self._repository, changes, who, self._forge.clock.time_ns())
        except errors.ClusterError, errors.StorageError:
            raise
        except errors.AspenError as error:
            if len(changes) == 1:
                return [str(error)]
            # A batch fails as a whole. One by one, a refused ref does not block the others.
            return [reason for change in changes for reason in await self._change([change])]
        return []


def _read(value: bytes) -> Mirror:
    values = msgpack.unpackb(value)
    return Mirror(**{field.name: values[field.name] for field in fields(Mirror) if field.name in values})


async def _list(path: Path, address: str) -> remotes.RemoteRefs:
    output = await _git(path, "ls-remote", "--symref", "--", address, timeout_s=LIST_S)
    return await trio.to_thread.run_sync(remotes.read_listing, output)


async def _git(path: Path, *arguments: str, timeout_s: int = LONG_S, home: str = "") -> bytes:
    """Runs git with the daemon's user's configuration, and returns stdout. Raises Unavailable on failure."""
    home = home or os.path.expanduser("~")  # noqa: ASYNC240 – reads the environment
    environment = {
        "HOME": home,
        "GIT_DIR": str(path),
        "GIT_CONFIG_GLOBAL": os.path.join(home, ".gitconfig"),
        "GIT_CONFIG_NOSYSTEM": "0",
        "GIT_ALLOW_PROTOCOL": ":".join(remotes.PROTOCOLS),
        "GIT_TERMINAL_PROMPT": "0",
    }
    options = [word for option in _OPTIONS for word in ("-c", option)]
    try:
        done = await capture_git(
            path,
            *options,
            *arguments,
            environment=environment,
            bytes_max=LISTING_BYTES_MAX,
            timeout_s=timeout_s,
        )
    except errors.Busy:
        raise errors.Unavailable(f"git {arguments[0]} did not finish within {timeout_s} s") from None
    if done.cut:
        raise errors.TooLarge(f"the list of refs is longer than {LISTING_BYTES_MAX} bytes")
    if done.code:
        raise errors.Unavailable(f"git {arguments[0]} failed: {done.stderr}")
    return done.stdout
