"""Merges a repository's small packs and loose objects into one pack: each push adds a pack, and git opens
all.

Merging drops no object and leaves large packs alone. `garbage_collection.py` rewrites everything, and reuses
the steps in this module.
"""

import logging
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.objects.gc_state import GcRun
from aspenfs.features.forge.core.objects.pack_format import PackIndex
from aspenfs.features.forge.core.repository import Repository, pack_name
from aspenfs.features.forge.core.rows import StorageRecord
from aspenfs.features.forge.service.git.pack_cache import check_room
from aspenfs.features.forge.service.git.pack_verification import DiskSource
from aspenfs.features.forge.service.git.scratch import ScratchRepository, scratch_in
from aspenfs.seams import Clock

log = logging.getLogger(__name__)

PACKS_MAX: Final = 6  # more small packs are merged in the background: each adds some 25 requests to a push
LOOSE_MAX: Final = 2_000  # likewise
GROUP_MAX: Final = 60  # rows that one transaction retires: each may hold 16 KiB
_UNMERGED_MAX: Final = 40  # packs


def count_small_packs(repository: Repository) -> int:
    """Returns the number of packs that a merge would replace."""
    in_use = {name: stored for name, stored in repository.packs.items() if not stored.retired_ns}
    return len(choose_packs(in_use, repository.collection.read()[0].collected_ns))


def is_merge_due(repository: Repository) -> bool:
    return (
        count_small_packs(repository) > PACKS_MAX or len(repository.loose(b"", limit=LOOSE_MAX)) == LOOSE_MAX
    )


def choose_packs(packs: Mapping[bytes, StorageRecord], collected_ns: int) -> dict[bytes, StorageRecord]:
    """Returns the packs to merge.

    A pack is left alone if it is twice as large as all smaller ones together, so each byte is rewritten only
    a logarithmic number of times. So are the packs of the last gc: merged with new packs, their objects would
    count as new.
    """
    # New packs come first, each kind from small to large. The loop takes those that stay off the end.
    order = sorted(packs.items(), key=lambda item: (item[1].created_ns <= collected_ns, item[1].size))
    smaller_bytes = sum(stored.size for stored in packs.values())
    while order and len(packs) - len(order) < _UNMERGED_MAX:
        last = order[-1][1]
        smaller_bytes -= last.size
        if last.created_ns > collected_ns and last.size < 2 * smaller_bytes:
            break
        order.pop()
    return dict(order)


async def merge(repository: Repository, turn: GcRun, directory: Path, clock: Clock) -> None:
    """Packs the loose objects, together with the small packs if there are too many.

    Raises Corrupt if git fails or loses objects, and Conflict if a later gc run has started.
    """
    packs = await repository.git_objects.in_use(rows.PACK)
    former = await repository.git_objects.in_use(rows.LOOSE)
    packs = choose_packs(packs, turn.read()[0].collected_ns) if len(packs) > PACKS_MAX else {}
    former |= packs
    if not former:
        return
    check_room_to_rewrite(directory, former)
    async with scratch_in(directory, repository.object_format) as scratch:
        await scratch.copy(repository, former)
        count_before = await scratch.count_objects()
        try:
            listed = "".join(f"{scratch.pack_path(name).name}\n" for name in packs).encode()
            new_packs = await scratch.pack("--stdin-packs", "--unpacked", stdin=listed)
        except errors.Corrupt:  # git parses commits to find good deltas, and gives up on a malformed one
            names = await scratch.git("cat-file", "--batch-all-objects", "--batch-check=%(objectname)")
            new_packs = await scratch.pack(stdin=names)
        await scratch.remove(former)
        if await scratch.count_objects() != count_before:
            raise errors.Corrupt(
                repository.settings.name, 0, "git omitted objects from the new pack", "nothing was changed"
            )
        arrived_ns = max(stored.created_ns for stored in former.values())
        for path in new_packs:
            # A new pack may be identical to a former one, which must then not be retired.
            former.pop(await store_new_pack(repository, turn, scratch, path, arrived_ns), None)
    await retire(repository, turn, former, clock.time_ns())
    log.info("packs merged repository=%s replaced=%d", repository.settings.name, len(former))


def check_room_to_rewrite(directory: Path, items: Mapping[bytes, StorageRecord]) -> None:
    """Raises NoSpace unless a copy, the new pack and its chunks fit on the disk, which also holds
    the state.
    """
    check_room(directory, 3 * sum(stored.size + stored.index_size for stored in items.values()))


async def store_new_pack(
    repository: Repository, turn: GcRun, scratch: ScratchRepository, path: Path, arrived_ns: int
) -> bytes:
    """Verifies and stores a pack that git has written in `scratch`, and returns its name."""
    await scratch.git("index-pack", "--verify", str(path))
    index = await trio.Path(path.with_suffix(".idx")).read_bytes()
    name = pack_name(index)
    with DiskSource(path) as pack:
        await repository.git_objects.add(
            rows.PACK, name, pack, index, PackIndex(index).total, arrived_ns, guard=turn.guard
        )
    return name


async def retire(
    repository: Repository, turn: GcRun, former: Mapping[bytes, StorageRecord], now_ns: int
) -> None:
    """Retires packs and loose objects whose objects are all in other packs. Skips any that was
    pushed again.
    """
    items = list(former.items())
    for start in range(0, len(items), GROUP_MAX):
        compares, operations = repository.git_objects.retiring(dict(items[start : start + GROUP_MAX]), now_ns)
        if operations:
            await repository.store.txn([await turn.guard(), *compares], operations)
        await repository.chunks.yield_to_loop()


def as_lines(names: Iterable[bytes]) -> bytes:
    """Formats object ids as hex lines, for git's standard input."""
    return "".join(f"{name.hex()}\n" for name in names).encode()
