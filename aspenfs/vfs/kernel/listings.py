"""Stateless directory listings, with positions that stay valid for all readers and for ever.

The kernel shares its cached listings among readers (ADR 0008), so a request identifies no reader: it has
only a directory and a position. readdir(3) must return each entry after a position exactly once, however late
it is called and whatever has changed. So a position is derived from the name alone: entries are listed in the
order of a hash of their names, as in ext4. A position can neither be lost nor pass to another entry, and a
rename over a name does not move it.

Trees list their names in other orders. One pass over all names of a directory collects the next ones after a
position, and caches them as a *stretch*. A directory with more names than a stretch holds takes several
passes. The cache affects only speed.

A reader that starts at the beginning must see the directory as of then, in everything it reads. Readers
cannot be distinguished, so each start discards the directory's older stretches for all of them.

The bits of a position, from the top: 47 of the hash; 3 that number names with equal hashes, in byte order; 12
for the generation, which do not affect the order. If one of two names with equal hashes is removed during a
listing, a reader may miss the other.

The kernel's cache concatenates the replies to several readers wherever one continues at the position at which
another stopped, and takes the result for the whole listing when a reader reaches the end. The times by which
it detects an outdated listing may be newer than those parts. So all replies given while a directory's names
are unchanged share one *generation*. A generation is *mixed* if anything else was returned under its number,
or a request carries another number. `Listings.end` reports whether everything that the kernel may have
concatenated is current. If not, the kernel must drop it before it receives the end, and the next generation
begins. A reader that stops halfway leaves its generation open, so that the next one can complete the kernel's
copy.
"""

from array import array
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from hashlib import blake2b
from typing import Final

from aspenfs.limits import LISTING_NAMES_MAX, LISTING_STEP_NAMES, LISTING_STRETCH_NAMES_MAX
from aspenfs.vfs.tree import TreeListings
from aspenfs.vfs.writes import PAGE_BYTES

GENERATION_BITS: Final = 12
FIRST: Final = 1 << GENERATION_BITS  # positions below it are free, for . and ..
EQUAL_BITS: Final = 3
PLACE_BITS: Final = 47 + EQUAL_BITS
_GENERATION: Final = (1 << GENERATION_BITS) - 1
_HASH: Final = -1 << EQUAL_BITS  # the part of a place that the name determines
_BUCKET_SHIFT: Final = PLACE_BITS - 8  # names are sorted in 256 parts: none takes long
_STRETCH_COST: Final = 8  # an empty stretch takes as much memory as this many names
_DIRECTORY_COST: Final = 8  # so does the record of a directory
DIRENT_BYTES: Final = 24  # struct fuse_dirent before the name, which is padded to a multiple of 8
DOTS_BYTES: Final = 2 * 32


def used_after(used: int, names: Iterable[bytes], page_bytes: int) -> int:
    """Returns the bytes used in a listing's last page after appending `names`, given `used` before
    (DOTS_BYTES at the start). The result is never 0; it is `page_bytes` for a full page. No entry spans two
    pages.

    This avoids a bug of the kernel (fs/fuse/readdir.c, 5.1 to 6.18 at least). It should send a READDIR when a
    reader's position is not in the cached listing. But if a listing fills its last page exactly, it takes the
    end of the pages for the end of the directory, and that reader misses the rest. So such a listing must not
    be cached.
    """
    for name in names:
        size = DIRENT_BYTES + len(name) + 7 & -8
        used = used + size if used + size <= page_bytes else size
    return used


def place_of(name: bytes) -> int:
    """Returns a name's sort key in listings, a hash from 8 to 2^50 whose lowest 3 bits are 0. The key 0
    stands for the start.
    """
    return (int.from_bytes(blake2b(name, digest_size=6).digest(), "big") >> 1) + 1 << EQUAL_BITS


class _Stretch:
    """A cached, gapless part of a listing: the names whose sort keys follow `low`, in order."""

    __slots__ = ("ends", "low", "names", "places", "used", "version")

    def __init__(self, low: int, version: int | None) -> None:
        self.low = low
        # This is the directory's version, or None if it has none or has changed during the pass.
        self.version = version
        self.ends = True  # no name of the directory lies behind it
        self.used = DOTS_BYTES  # the names fill this much of the last page, if the kernel keeps them
        self.places = array("q")
        self.names: list[bytes] = []

    def covers(self, place: int) -> bool:
        return self.low <= place and (self.ends or place < self.places[-1])

    @property
    def is_whole(self) -> bool:
        return self.low == 0 and self.ends


class _Directory:
    """The cached stretches and the current generation of one directory."""

    __slots__ = ("begun", "closed", "gathering", "generation", "mixed", "stretches", "version")

    def __init__(self) -> None:
        self.stretches: list[_Stretch] = []
        self.begun = 0  # the pass with this number has last ended the older stretches
        self.gathering = 0  # this many passes are under way
        self.begin(0, None)
        self.closed = True

    def begin(self, generation: int, version: int | None) -> None:
        self.generation = generation & _GENERATION
        self.version = version
        self.mixed = False  # the replies of this generation do not all show the same version
        self.closed = False  # a reader has reached the end, so the kernel has all of it


class Listings:
    """Serves directory listings by position, from a bounded cache of names. `yield_to_loop` is awaited
    between the steps of long passes; `page_bytes` is the kernel's page size.
    """

    def __init__(
        self,
        yield_to_loop: Callable[[], Awaitable[None]] | None = None,
        *,
        names_max: int = LISTING_NAMES_MAX,
        stretch_max: int = LISTING_STRETCH_NAMES_MAX,
        step: int = LISTING_STEP_NAMES,
        page_bytes: int = PAGE_BYTES,
    ) -> None:
        assert step <= stretch_max < names_max
        self._yield_to_loop = yield_to_loop
        self._names_max = names_max
        self._stretch_max = stretch_max
        self._step = step
        # Maps a tree and a directory in it to its stretches, from its first READDIR until `_trim` evicts it.
        # The one that has been unused for longest comes first.
        self._directories: dict[tuple[TreeListings, int], _Directory] = {}
        self._passes = self._generations = 0
        self.names_kept = 0
        self._page_bytes = page_bytes

    async def after(
        self, tree: TreeListings, ino: int, position: int, limit: int
    ) -> Sequence[tuple[bytes, int]]:
        """Returns up to `limit` names after `position`, each with its own position; none at the end.

        Position 0 starts a listing. The other positions below FIRST continue it after . and .. with the first
        name. A returned name may have been removed since it was cached.
        """
        key = tree, ino
        directory = self._directories.pop(key, None)
        if directory is None:
            directory = _Directory()
            self.names_kept += _DIRECTORY_COST
        self._directories[key] = directory
        place = position >> GENERATION_BITS
        version = tree.listing_version(ino)
        for stretch in directory.stretches:
            # A reader that starts must see the present names. One that goes on may use an older stretch.
            is_current = version is not None and stretch.version == version
            if stretch.covers(place) and (position or is_current):
                break
        else:
            stretch = await self._gather(key, directory, place)
            version = tree.listing_version(ino)
        if directory.closed:
            if directory.version != version or version is None:
                self._begin(directory, version)
            elif position < FIRST:
                directory.closed = False  # the kernel has lost it
        if directory.version != version or stretch.version != version:
            directory.mixed = True
        generation = directory.generation
        if position >= FIRST and position & _GENERATION != generation:
            directory.mixed = True
        first = bisect_left(stretch.places, place + 1)
        last = first + limit
        return [
            (name, number << GENERATION_BITS | generation)
            for name, number in zip(stretch.names[first:last], stretch.places[first:last], strict=True)
        ]

    def end(self, tree: TreeListings, ino: int, position: int) -> bool:
        """Records that a reader has reached a directory's end at `position`, and returns whether the kernel
        may cache all that it has received.

        If not, the kernel must drop its listing before the reader gets the end, and later readers get
        positions of a new generation.
        """
        directory = self._directories.get((tree, ino))
        version = tree.listing_version(ino)
        if directory is None:
            return False
        keep = False
        if not directory.mixed and version is not None and directory.version == version:
            keep = directory.closed and position & _GENERATION == directory.generation
            for stretch in directory.stretches:
                is_complete = stretch.is_whole and stretch.version == version
                if is_complete and _leads_to(position, stretch, directory):
                    keep = stretch.used < self._page_bytes  # see `used_after`
        if not keep:
            self._begin(directory, version)
        directory.closed = True
        self._drop(directory)  # it is not read again soon: the kernel has it
        return keep

    def note_skipped(self, tree: TreeListings, ino: int) -> None:
        """Records that listed names were left out of a reply because they are gone, so that the kernel must
        not cache this listing.
        """
        directory = self._directories.get((tree, ino))
        if directory is not None:
            directory.mixed = True

    def skip_generations(self, count: int) -> None:
        self._generations += count

    def _begin(self, directory: _Directory, version: int | None) -> None:
        self._generations += 1
        directory.begin(self._generations, version)

    async def _gather(self, key: tuple[TreeListings, int], directory: _Directory, place: int) -> _Stretch:
        """Builds a new stretch after `place`. Caches it, unless a reader started the directory anew after
        this pass began.
        """
        tree, ino = key
        self._passes += 1
        number = self._passes
        stretch = _Stretch(place, tree.listing_version(ino))
        directory.gathering += 1
        try:
            await self._fill(stretch, tree, ino)
        finally:
            directory.gathering -= 1
        if stretch.version != tree.listing_version(ino):
            stretch.version = None
        if number > directory.begun:
            if not place:
                directory.begun = number
                self._drop(directory)
            directory.stretches.append(stretch)
            self.names_kept += len(stretch.names) + _STRETCH_COST
            self._trim()
        return stretch

    async def _fill(self, stretch: _Stretch, tree: TreeListings, ino: int) -> None:
        """Fills a stretch by one pass over the tree's names, and sorts it. Does not suspend for a small
        directory.
        """
        # Maps the upper bits of a place to the places and names that have them. The highest buckets go while
        # there are too many names for one stretch.
        buckets: dict[int, list[tuple[int, bytes]]] = {}
        low = stretch.low & _HASH
        below = 1 << PLACE_BITS  # no bucket has so high a number
        count = 0
        names, behind = tree.list_names(ino, None, self._step)
        if behind is None:
            self._take(stretch, [(place_of(name), name) for name in names])
            return
        while True:
            for name in names:
                place = place_of(name)
                if place >= low and (bucket := place >> _BUCKET_SHIFT) < below:
                    buckets.setdefault(bucket, []).append((place, name))
                    count += 1
            # Two are left at least: the first may hold no more than the name that has the position.
            while count > self._stretch_max and len(buckets) > 2:
                below = max(buckets)
                count -= len(buckets.pop(below))
                stretch.ends = False
            if behind is None:
                break
            if self._yield_to_loop is not None:
                await self._yield_to_loop()
            names, behind = tree.list_names(ino, behind, self._step)
        count_at_pause = 0
        for bucket in sorted(buckets):
            if len(stretch.names) - count_at_pause > self._step and self._yield_to_loop is not None:
                count_at_pause = len(stretch.names)
                await self._yield_to_loop()
            self._take(stretch, buckets.pop(bucket))

    def _take(self, stretch: _Stretch, placed: list[tuple[int, bytes]]) -> None:
        """Sorts names and appends them to a stretch. They must all come after its present names."""
        low = stretch.low
        places = stretch.places
        names = stretch.names
        last = 0
        former_count = len(names)
        for place, name in sorted(placed):
            last = place if place > last else last + 1  # names with equal hashes are numbered
            if last > low:
                places.append(last)
                names.append(name)
        stretch.used = used_after(stretch.used, names[former_count:], self._page_bytes)

    # --- what is kept ---

    def _drop(self, directory: _Directory) -> None:
        while directory.stretches:
            self._drop_first(directory)

    def _drop_first(self, directory: _Directory) -> None:
        self.names_kept -= len(directory.stretches.pop(0).names) + _STRETCH_COST

    def _trim(self) -> None:
        """Evicts stretches until the cache is within its limit: least recently used directory first, and its
        oldest stretch first.
        """
        while self.names_kept > self._names_max:
            key, directory = next(iter(self._directories.items()))
            if directory.stretches:
                self._drop_first(directory)
            if not directory.stretches:
                del self._directories[key]
                if directory.gathering:
                    self._directories[key] = directory  # a pass under way still needs this record
                else:
                    self.names_kept -= _DIRECTORY_COST


def _leads_to(position: int, stretch: _Stretch, directory: _Directory) -> bool:
    """Whether `position` is where a reader stands after receiving the whole stretch in the current
    generation.
    """
    if not stretch.names:
        return position < FIRST
    return position == stretch.places[-1] << GENERATION_BITS | directory.generation


__all__ = ["FIRST", "Listings", "place_of"]
