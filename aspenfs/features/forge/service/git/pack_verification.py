"""Verifies every byte of an incoming pack, and builds its index, before the pack becomes visible.

`git index-pack` checks the pack's checksum, inflates each object and builds the index. On a host without git,
dulwich does the same. Both run in a subprocess with resource limits; a small pack needs neither.

Only git detects crafted SHA-1 collisions; small packs, loose objects and dulwich use plain SHA-1.
"""

import os
import re
import sys
import zlib
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol, Self

import trio

from aspenfs import errors
from aspenfs.features.forge.core.formats import SHA1, ObjectFormat
from aspenfs.features.forge.core.objects import small_packs
from aspenfs.features.forge.core.objects.links import links_of, links_out_of
from aspenfs.features.forge.core.objects.loose import OBJECT_BYTES_MAX
from aspenfs.features.forge.core.objects.pack_format import (
    ENTRY_HEAD_BYTES,
    TYPES,
    GitObject,
    PackIndex,
    read_entry,
)
from aspenfs.features.forge.core.ports import ByteSource
from aspenfs.features.forge.service.git.git_process import run_with_rlimits
from aspenfs.host.processes import python_child
from aspenfs.limits import GIB

INFLATED_BYTES_MAX: Final = 2 * GIB  # of all entries of any pack, and
INFLATION_MAX: Final = 100  # times its size
ADVICE: Final = "nothing was stored; run `git fsck` where it came from"
_ZLIB_INFLATION_MAX: Final = 1032
_OVER_LIMIT: Final = re.compile(r"attempting to allocate (\d+) over limit")
# git streams blobs above the threshold. Without one it allocates each object, so GIT_ALLOC_LIMIT refuses a
# huge one before it is inflated. git 2.41 and newer would write a .rev file beside the index.
_INDEX_PACK: Final = (
    "git", "-c", f"core.bigFileThreshold={sys.maxsize}", "-c", "pack.writeReverseIndex=false", "index-pack",
)  # fmt: skip


class DescriptorSource(ByteSource, Protocol):
    def descriptor(self) -> int:
        """Returns a file descriptor for the content. The object still owns it: do not close it."""


class DiskSource:
    """A `DescriptorSource` for a path or descriptor. It closes the descriptor at the end of a
    `with` block.
    """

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


def index_small_pack(pack: ByteSource, object_format: ObjectFormat = SHA1) -> bytes | None:
    """Verifies a small pack in-process and returns its index, or None if `index_pack` has to decide."""
    objects = _unpack_small(pack, object_format)
    if objects is None:
        return None
    checksum = pack.read(pack.size - object_format.id_bytes, object_format.id_bytes)
    return small_packs.index_of(objects, checksum)


async def index_pack(pack: DescriptorSource, directory: Path, object_format: ObjectFormat = SHA1) -> bytes:
    """Verifies a pack in a subprocess and returns its index.

    Raises Corrupt if the pack is damaged or inflates beyond the limits, and NoSpace if the disk is full.
    """
    with _target(directory) as target:
        # Git runs outside any repository, where it would assume its default format.
        command = [*_INDEX_PACK, f"--object-format={object_format.name}", "-o", str(target), path_of(pack)]
        try:
            await _run(command, pack, directory)
        except FileNotFoundError:
            await _run_reader("index", pack, target, object_format)
        index = await trio.Path(target).read_bytes()
    allowed = INFLATED_BYTES_MAX + INFLATION_MAX * pack.size
    # A smaller pack cannot exceed the limit even at zlib's highest ratio, so its sizes are not added up.
    if pack.size * _ZLIB_INFLATION_MAX > allowed:
        total = await trio.to_thread.run_sync(_inflated_bytes, pack, PackIndex(index))
        if total > allowed:
            cause = f"the pack's {pack.size} bytes inflate to {total} bytes (limit {allowed})"
            raise errors.Corrupt("pack", 0, cause, "nothing was stored; push fewer commits at a time")
    return index


async def _run_reader(job: str, pack: DescriptorSource, target: Path, object_format: ObjectFormat) -> None:
    child = python_child.prepare(f"{__package__}.pack_reader", job, path_of(pack), target, object_format.name)
    await _run(child["args"], pack, target.parent, child["env"])


async def links_of_pack(
    pack: DescriptorSource, directory: Path, object_format: ObjectFormat = SHA1
) -> Collection[bytes]:
    """Returns the ids outside a verified pack that its objects refer to."""
    objects = _unpack_small(pack, object_format)
    if objects is not None:
        return await trio.to_thread.run_sync(links_out_of, [entry.found for entry in objects], object_format)
    with _target(directory) as target:
        await _run_reader("links", pack, target, object_format)
        names = await trio.Path(target).read_bytes()
    id_bytes = object_format.id_bytes
    return [names[at : at + id_bytes] for at in range(0, len(names), id_bytes)]


async def links_of_loose(file: ByteSource, object_format: ObjectFormat = SHA1) -> Collection[bytes]:
    """Returns the ids that a verified loose object refers to."""

    def read() -> list[bytes]:
        if zlib.decompressobj().decompress(file.read(0, 1024), 4) == b"blob":
            return []
        head, _, content = zlib.decompress(file.read(0, file.size)).partition(b"\0")
        return links_of(GitObject(TYPES[head.split()[0]], content), object_format)

    return await trio.to_thread.run_sync(read)


def path_of(file: DescriptorSource) -> str:
    """Returns the /proc path by which a subprocess that inherits the descriptor can open the file."""
    return f"/proc/self/fd/{file.descriptor()}"


def _unpack_small(pack: ByteSource, object_format: ObjectFormat) -> list[small_packs.UnpackedObject] | None:
    if pack.size > small_packs.PACK_BYTES_MAX:
        return None
    return small_packs.unpack(pack.read(0, pack.size), object_format)


@contextmanager
def _target(directory: Path) -> Iterator[Path]:
    path = directory / f"{os.urandom(8).hex()}.idx"
    try:
        yield path
    finally:
        path.unlink(missing_ok=True)


async def _run(
    command: list[str], pack: DescriptorSource, directory: Path, variables: Mapping[str, str] = {}
) -> None:
    faults = await run_with_rlimits(command, directory, pack.size, [pack.descriptor()], variables)
    if not faults:
        return
    if over := _OVER_LIMIT.search(faults[-1]):
        cause = f"an object inflates to {int(over[1]) - 1} bytes, more than the limit of {OBJECT_BYTES_MAX}"
        raise errors.Corrupt("pack", 0, cause, "nothing was stored; keep a file of that size in files/")
    raise errors.Corrupt("pack", 0, faults[-1], ADVICE)


def _inflated_bytes(pack: ByteSource, index: PackIndex) -> int:
    heads = (pack.read(index.offset(place), ENTRY_HEAD_BYTES) for place in range(index.total))
    return sum(read_entry(head, index.object_format).size for head in heads)
