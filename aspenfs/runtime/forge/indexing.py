"""Packs from users: each byte is verified before anybody sees them.

`git index-pack` checks the pack's checksum, inflates each object and makes the index from what it finds.
dulwich does the same where there is no git. Both run in a process with bounds; a small pack needs neither.
"""

import os
import re
import sys
import zlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol, Self

import trio

from aspenfs import errors
from aspenfs.forge import small_packs
from aspenfs.forge.links import links_of, links_out_of
from aspenfs.forge.loose import OBJECT_BYTES_MAX
from aspenfs.forge.ports import Source
from aspenfs.forge.reading import TYPES, GitObject, Index, read_entry
from aspenfs.forge.rows import OBJECT_BYTES
from aspenfs.limits import GIB
from aspenfs.runtime.forge.bounded import run_bounded

INFLATED_BYTES_MAX: Final = 2 * GIB  # of all entries of any pack, and
INFLATION_MAX: Final = 100  # times its size
ADVICE: Final = "nothing was stored; run `git fsck` where it came from"
_ZLIB_INFLATION_MAX: Final = 1032
_OVER_LIMIT: Final = re.compile(r"attempting to allocate (\d+) over limit")
# git streams blobs above the threshold. Without one it allocates each object, so GIT_ALLOC_LIMIT refuses a
# huge one before it is inflated. git 2.41 and newer would write a .rev file beside the index.
_INDEX_PACK: Final = (
    "git", "-c", f"core.bigFileThreshold={sys.maxsize}", "-c", "pack.writeReverseIndex=false", "index-pack"
)  # fmt: skip
_READER: Final = (sys.executable, "-m", "aspenfs.runtime.forge.pack_reader")


class File(Source, Protocol):
    def descriptor(self) -> int:
        """Stays the file's own."""


class DiskFile:
    """A `File` that owns a descriptor, until the end of a `with`."""

    def __init__(self, file: Path | int) -> None:
        self._file = file if isinstance(file, int) else os.open(file, os.O_RDONLY)
        self.size = os.fstat(self._file).st_size

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._file, size, offset)

    def descriptor(self) -> int:
        return self._file

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._file)


def index_small_pack(pack: Source) -> bytes | None:
    """None: `index_pack` has to decide."""
    objects = _unpack_small(pack)
    if objects is None:
        return None
    return small_packs.index_of(objects, pack.read(pack.size - OBJECT_BYTES, OBJECT_BYTES))


async def index_pack(pack: File, directory: Path) -> bytes:
    """The index of a pack that is whole and within the bounds. Corrupt, NoSpace."""
    with _target(directory) as target:
        try:
            await _run([*_INDEX_PACK, "-o", str(target), path_of(pack)], pack, directory)
        except FileNotFoundError:
            await _run([*_READER, "index", path_of(pack), str(target)], pack, directory)
        index = await trio.Path(target).read_bytes()
    allowed = INFLATED_BYTES_MAX + INFLATION_MAX * pack.size
    if pack.size * _ZLIB_INFLATION_MAX > allowed:
        total = await trio.to_thread.run_sync(_inflated_bytes, pack, Index(index))
        if total > allowed:
            cause = f"its {pack.size} bytes inflate to {total}"
            raise errors.Corrupt("pack", 0, cause, "nothing was stored; push fewer commits at a time")
    return index


async def links_of_pack(pack: File, directory: Path) -> Collection[bytes]:
    """The objects outside a verified pack that its objects name."""
    objects = _unpack_small(pack)
    if objects is not None:
        return await trio.to_thread.run_sync(links_out_of, [one.found for one in objects])
    with _target(directory) as target:
        await _run([*_READER, "links", path_of(pack), str(target)], pack, directory)
        names = await trio.Path(target).read_bytes()
    return [names[at : at + OBJECT_BYTES] for at in range(0, len(names), OBJECT_BYTES)]


async def links_of_loose(file: Source) -> Collection[bytes]:
    """The objects that a verified loose object names."""

    def read() -> list[bytes]:
        if zlib.decompressobj().decompress(file.read(0, 1024), 4) == b"blob":
            return []
        head, _, content = zlib.decompress(file.read(0, file.size)).partition(b"\0")
        return links_of(GitObject(TYPES[head.split()[0]], content))

    return await trio.to_thread.run_sync(read)


def path_of(file: File) -> str:
    """For a process that inherits the descriptor."""
    return f"/proc/self/fd/{file.descriptor()}"


def _unpack_small(pack: Source) -> list[small_packs.Unpacked] | None:
    return small_packs.unpack(pack.read(0, pack.size)) if pack.size <= small_packs.PACK_BYTES_MAX else None


@contextmanager
def _target(directory: Path) -> Iterator[Path]:
    path = directory / f"{os.urandom(8).hex()}.idx"
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)


async def _run(command: list[str], pack: File, directory: Path) -> None:
    faults = await run_bounded(command, directory, pack.size, [pack.descriptor()])
    if not faults:
        return
    if over := _OVER_LIMIT.search(faults[-1]):
        cause = f"an object inflates to {int(over[1]) - 1} bytes, more than {OBJECT_BYTES_MAX}"
        raise errors.Corrupt("pack", 0, cause, "nothing was stored; keep a file of that size in files/")
    raise errors.Corrupt("pack", 0, faults[-1], ADVICE)


def _inflated_bytes(pack: Source, index: Index) -> int:
    heads = (pack.read(index.offset(place), small_packs.ENTRY_HEAD_BYTES) for place in range(index.total))
    return sum(read_entry(head).size for head in heads)
