"""Counts the bytes that deleting snapshots would free, by one pass over the lists of kept rows."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.locations import location_in
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.state_machine.history.snapshots import Kept, holders, list_key, unpack_list
from aspenfs.state_machine.store import Store

Pause = Callable[[], Awaitable[None]]
_LISTS_A_STEP: Final = 32  # some 2,000 entries at most
_CHUNKS_A_STEP: Final = 256
_SHARED: Final = 0  # in place of the revision of a chunk's only snapshot


class Space(NamedTuple):
    """The bytes that only one snapshot has, by its revision, and those that only snapshots have."""

    own: Counter[int]
    total: int


async def kept_between(
    store: Store, after: int, last: int, pause: Pause
) -> AsyncIterator[tuple[int, list[Kept]]]:
    """Yields the lists of the rows that the revisions in (after, last] have kept, each with its revision."""
    start = list_key(after + 1)
    while page := store.range(start, list_key(last + 1), limit=_LISTS_A_STEP):
        for key, row in page:
            yield unpack_list(key, row)
        start = page[-1][0] + b"\0"
        await pause()


async def measure(chunks: RefcountedChunks, revisions: Sequence[int], pause: Pause) -> Space:
    """Returns the space of the snapshots with the ascending `revisions`. A chunk counts if no live row names
    it.
    """
    store = chunks.store
    sizes = Counter[int]()
    named: dict[bytes, tuple[int, int]] = {}  # by digest: how often, and by which snapshot alone
    async for death, entries in kept_between(
        store, min(revisions, default=store.revision), store.revision, pause
    ):
        for entry in entries:
            if holding := holders(revisions, entry.birth, death):
                owner = holding[0] if len(holding) == 1 else _SHARED
                sizes[owner] += entry.size
                for digest in entry.digests:
                    count, other = named.get(digest, (0, owner))
                    named[digest] = count + 1, owner if other == owner else _SHARED
    for number, (digest, (count, owner)) in enumerate(named.items(), 1):
        row = store.get(CHUNK_PREFIX + digest)
        if count >= count_in(row):  # all its references are those of kept rows
            location = location_in(row)
            with suppress(errors.NotFound, errors.Corrupt):  # this node has yet to fetch it
                sizes[owner] += location.length if location else chunks.local.length(digest)
        if not number % _CHUNKS_A_STEP:
            await pause()
    return Space(sizes, sizes.total())
