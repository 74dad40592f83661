"""Garbage collection: rewrites a repository's packs without the objects that have long been unreachable.

docs/dev/design/forge.md describes the steps, and why pushes can continue meanwhile.
"""

import logging
import struct
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.formats import format_of_name
from aspenfs.features.forge.core.objects.gc_state import GRACE_NS, SECOND_NS, GcRun
from aspenfs.features.forge.core.objects.pack_format import PackIndex
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.rows import StorageRecord
from aspenfs.features.forge.core.tracker.issue_store import IssueStore, read_item, read_thread
from aspenfs.features.forge.core.txn_builder import TxnBuilder, retry_of, unchanged
from aspenfs.features.forge.service import lfs
from aspenfs.features.forge.service.git.pack_verification import DiskSource, links_of_loose, links_of_pack
from aspenfs.features.forge.service.git.repack import (
    GROUP_MAX,
    as_lines,
    check_room_to_rewrite,
    merge,
    retire,
    store_new_pack,
)
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache
from aspenfs.features.forge.service.git.scratch import ScratchRepository, scratch_in
from aspenfs.seams import Clock
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import prefix_end

log = logging.getLogger(__name__)

DAY_NS: Final = 24 * 3600 * SECOND_NS
RETIRED_NS: Final = DAY_NS  # a replaced pack stays that long for its readers
ATTEMPTS: Final = 3
AGES: Final = 8  # objects that no ref has named yet are packed by age, in so many steps of the time to keep
_MTIMES_HEADER_BYTES: Final = 12


def is_collection_due(repository: Repository, now_ns: int) -> bool:
    """Returns whether a background gc should run now.

    It runs twice per `keep_unreachable_s`, at most daily, and only if some object may have expired.
    """
    settings = repository.settings
    state, _ = repository.collection.read()
    keep_ns = max(settings.keep_unreachable_s * SECOND_NS, GRACE_NS)
    interval_ns = max(keep_ns // 2, DAY_NS)
    if now_ns < (state.collected_ns or settings.created_ns) + interval_ns:
        return False
    # The last gc had to keep what arrived, or lost its ref, after this time.
    since_ns = state.collected_ns - keep_ns
    newest_ref_changes = next(reflog.pages(repository), ())
    if any(entry.time_ns > since_ns for entry in newest_ref_changes):
        return True
    if repository.loose(b"", limit=1) or repository.lfs.oids(limit=1):
        return True
    return any(not pack.retired_ns and pack.created_ns > since_ns for pack in repository.packs.values())


async def remove_leftovers(repository: Repository, now_ns: int) -> None:
    """Frees packs that were replaced a day ago, and the parts of interrupted pushes and uploads."""
    await repository.lfs.remove_uploads(now_ns - RETIRED_NS)
    await repository.git_objects.remove_retired(repository.packs, now_ns - RETIRED_NS)
    await repository.git_objects.remove_parts_without_pack(now_ns - RETIRED_NS)


def time_to_keep_ns(repository: Repository, keep_s: int | None = None, *, force: bool = False) -> int:
    keep_s = repository.settings.keep_unreachable_s if keep_s is None else keep_s
    return max(keep_s * SECOND_NS, 0 if force else GRACE_NS)


async def collect(
    repository: Repository, directory: Path, clock: Clock, keep_s: int | None = None, *, force: bool = False
) -> int:
    """Drops the objects that have been unreachable for `keep_s`, and returns their number.

    `keep_s` defaults to the repository's setting. `force` skips the grace periods of an hour for running
    pushes and a day for readers. Those may then fail, but no ref loses its objects. Raises Corrupt if git
    fails, Conflict if another gc or pushes interfere, and NoSpace.
    """
    keep_ns = time_to_keep_ns(repository, keep_s, force=force)
    turn = await repository.collection.begin(clock.time_ns())
    await remove_leftovers(repository, clock.time_ns())
    if not force:  # which may be meant to drop most of it from a disk that is nearly full
        check_room_to_rewrite(directory, await repository.git_objects.in_use(rows.PACK))
    retry = Retry(f"pushes needed unreachable objects {ATTEMPTS} times in a row; none was dropped", ATTEMPTS)
    while retry.attempt():
        await merge(repository, turn, directory, clock)
        began_ns = clock.time_ns()
        async with scratch_in(directory, repository.object_format) as scratch:
            dropped = await _Attempt(repository, turn, scratch, clock, keep_ns).run()
        if dropped is not None:
            await turn.end(began_ns)
            if force:
                await repository.git_objects.remove_retired(repository.packs, None)
            if force or keep_s == 0:
                await _remove_quotes(repository)
            log.info("collected repository=%s dropped=%d", repository.settings.name, dropped)
            return dropped


async def _remove_quotes(repository: Repository) -> None:
    """Removes the lines that threads quote from commits which are gone.

    Only a purge does so: an imported thread may quote a commit that the repository never had.
    """
    store = repository.store
    start = rows.THREAD + repository.id
    async for key, _ in repository.git_objects.walk(start, prefix_end(start)):
        retry = retry_of("a thread")
        while (row := store.get(key)) and retry.attempt():
            thread = read_thread(row.value)
            plan = TxnBuilder([unchanged(store, key)])
            commit = bytes.fromhex(thread.anchor.commit)
            if not thread.anchor.context or (commit and await repository.find(commit)):
                break
            emptied = thread._replace(anchor=thread.anchor._replace(context=()))
            IssueStore(repository).write_thread(plan, int.from_bytes(key[-8:-4]), emptied)
            await store.txn(plan.compares, plan.operations)


async def collect_lfs(repository: Repository, copies: RepositoryCache, clock: Clock, keep_ns: int) -> int:
    """Drops the LFS objects that no stored git object has named for `keep_ns`, and returns their number."""
    if not repository.lfs.oids(limit=1):
        return 0
    now_ns = clock.time_ns()
    await repository.store.barrier()
    async with copies.of(repository) as path:
        named = await lfs.find_pointers(path)
    return await lfs.collect(repository, named, now_ns, keep_ns)


class _Attempt:
    def __init__(
        self, repository: Repository, turn: GcRun, scratch: ScratchRepository, clock: Clock, keep_ns: int
    ) -> None:
        self._repository = repository
        self._turn = turn
        self._scratch = scratch
        self._clock = clock
        self._keep_ns = keep_ns
        self._cutoff_ns = max(clock.time_ns() - keep_ns, SECOND_NS)

    async def run(self) -> int | None:
        """Runs one gc attempt. Returns the number of dropped objects, or None if a push needs one and all
        were kept.
        """
        repository = self._repository
        scratch = self._scratch
        roots = await self._roots()
        items = await self._items()  # after the refs, for objects are stored before a ref names them
        packs = {name: stored for name, stored in items.items() if stored.index_size}
        former = dict(sorted(packs.items(), key=lambda item: item[1].created_ns)[:GROUP_MAX])
        if not former:
            return 0
        await scratch.copy(repository, items)
        count_before = await scratch.count_objects()
        tips = as_lines(sorted(roots))
        oldest_ns = min(stored.created_ns for stored in former.values())
        pack_times = dict.fromkeys(await scratch.pack("--revs", stdin=tips), oldest_ns)
        if self._keep_ns:
            pack_times |= await self._pack_young(list(pack_times), packs)
        await scratch.remove(former)
        await scratch.git("rev-list", "--objects", "--quiet", "--stdin", stdin=tips)  # all is connected
        dropped = count_before - await scratch.count_objects()
        new_names = {
            await store_new_pack(repository, self._turn, scratch, *timed_pack)
            for timed_pack in pack_times.items()
        }
        former = {name: stored for name, stored in former.items() if name not in new_names}
        if not dropped:
            await retire(repository, self._turn, former, self._clock.time_ns())
            return 0
        return dropped if await self._prune(former, new_names, roots) else None

    async def _items(self) -> dict[bytes, StorageRecord]:
        git_objects = self._repository.git_objects
        return await git_objects.in_use(rows.LOOSE) | await git_objects.in_use(rows.PACK)

    async def _roots(self) -> set[bytes]:
        """Returns the ids that refs point to, plus `_former_values` unless the retention time is zero."""
        repository = self._repository
        start = rows.REF + self._repository.id
        roots = {
            bytes.fromhex(record.value.decode())
            async for _, record in repository.git_objects.walk(start, prefix_end(start))
            if not record.value.startswith(SYMBOLIC)
        }
        if not self._keep_ns:
            return roots
        async for value in self._former_values():
            name = bytes.fromhex(value)
            if name not in roots and await repository.find(name):  # or an earlier run dropped it
                roots.add(name)
            await repository.chunks.yield_to_loop()
        return roots

    async def _former_values(self) -> AsyncIterator[str]:
        """Yields the ids that refs have had since the cutoff, and the base commits of patch revisions."""
        repository = self._repository
        start = rows.ITEM + self._repository.id
        for page in reflog.pages(repository):
            for old in {entry.change.old for entry in page if entry.time_ns >= self._cutoff_ns}:
                if old is not None and not old.startswith(SYMBOLIC):
                    yield old.decode()
            await repository.chunks.yield_to_loop()
        async for _, record in repository.git_objects.walk(start, prefix_end(start)):
            item = read_item(record.value)
            if any(map(repository.refs.get, item.own_refs)):
                for revision in item.revisions:
                    yield revision.base

    async def _pack_young(
        self, reachable: list[Path], packs: Mapping[bytes, StorageRecord]
    ) -> dict[Path, int]:
        """Packs the unreachable objects that arrived since the cutoff, with all objects that they refer to.

        Returns the new packs, grouped by age, each with its arrival time.
        """
        scratch = self._scratch
        pack_times = dict[Path, int]()
        listed = [f"{path.name}\n" for path in reachable]
        listed += [f"-{scratch.pack_path(name).name}\n" for name in packs]
        expiration = f"--cruft-expiration=@{self._cutoff_ns // SECOND_NS} +0000"
        step_s = max(self._keep_ns // SECOND_NS // AGES, 1)
        for cruft in await scratch.pack("--cruft", expiration, stdin="".join(listed).encode()):
            for time_s, names in await trio.to_thread.run_sync(_by_age, cruft, step_s):
                pack_times |= dict.fromkeys(await scratch.pack(stdin=names), time_s * SECOND_NS)
        return pack_times

    async def _prune(self, former: Mapping[bytes, StorageRecord], new: set[bytes], roots: set[bytes]) -> bool:
        """Retires the old packs in one transaction. Returns False if a push needs an object that only they
        have.
        """
        repository = self._repository
        collection = self._repository.collection
        state, same = self._turn.read()
        unchanged, _ = repository.git_objects.retiring(former, self._clock.time_ns())
        marked = replace(state, leaving=tuple(former))
        if len(unchanged) < len(former) or not await collection.write(marked, [same, *unchanged]):
            return False
        # From here on each push checks for itself. This is the check for those that came since the copy.
        needed = await self._roots() - roots
        for name, stored in (await self._items()).items():
            if name not in former and name not in new:
                needed.update(await self._links(name, stored))
        await repository.rely_on(needed)
        state, same = self._turn.read()
        now_ns = self._clock.time_ns()
        # A pack that was pushed again meanwhile is left out; that push has checked its links.
        unchanged, retiring = repository.git_objects.retiring(former, now_ns)
        pruned = replace(state, leaving=(), left=state.leaving, pruned_ns=now_ns)
        return bool(state.leaving) and await collection.write(pruned, [same, *unchanged], retiring)

    async def _links(self, name: bytes, stored: StorageRecord) -> list[bytes]:
        """Returns the ids of the objects that a pack or a loose object refers to."""
        scratch = self._scratch
        await scratch.copy(self._repository, {name: stored})
        with DiskSource(scratch.path_of(name, stored)) as file:
            if stored.index_size:
                return list(await links_of_pack(file, scratch.path, format_of_name(name)))
            return list(await links_of_loose(file, format_of_name(name)))


def _by_age(cruft: Path, step_s: int) -> list[tuple[int, bytes]]:
    """Groups the objects of a cruft pack by age, as (latest time, ids) pairs (gitformat-pack(5),
    *.mtimes).
    """
    index = PackIndex(cruft.with_suffix(".idx").read_bytes())
    mtimes = cruft.with_suffix(".mtimes").read_bytes()
    times = struct.unpack_from(f">{index.total}I", mtimes, _MTIMES_HEADER_BYTES)
    groups: dict[int, list[int]] = {}
    for place, time_s in enumerate(times):
        groups.setdefault(time_s // step_s, []).append(place)
    return [
        (max(times[place] for place in places), as_lines(map(index.name, places)))
        for places in groups.values()
    ]
