"""A range of a file, with the place of its bytes."""

from typing import NamedTuple


class Extent(NamedTuple):
    """A range of `length` bytes at `offset` in a file. The bytes are inline in `data` or, if that is None, at
    `start` in the chunk `digest`.
    """

    offset: int
    length: int
    data: bytes | None
    start: int
    digest: bytes


def slice_extent(extent: Extent, start: int, stop: int) -> Extent:
    """Returns the part of an extent between the file offsets `start` and `stop`."""
    skip = start - extent.offset
    if extent.data is not None:
        data = extent.data[skip : skip + stop - start]
        return Extent(start, len(data), data, 0, b"")
    return Extent(start, stop - start, None, extent.start + skip, extent.digest)
