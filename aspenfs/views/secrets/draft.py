"""Draft: the bytes of an open file that is edited in memory and stored as a whole."""

from aspenfs import errors
from aspenfs.vfs.tree import OpenFile


class Draft(OpenFile):
    """A subclass decides when to store `_content`, and resets `_changed` then."""

    direct_io = True
    keep_cache = False
    needs_flush = True

    def __init__(self, content: bytes, bytes_max: int) -> None:
        self.content, self._bytes_max = bytearray(content), bytes_max
        self._changed = False

    @property
    def size(self) -> int:
        return len(self.content)

    async def read(self, offset: int, size: int) -> bytes:
        return bytes(self.content[offset : offset + size])

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        start = self.size if self.appends else offset
        self.resize(max(self.size, start + len(data)))
        self.content[start : start + len(data)] = data
        return len(data)

    def resize(self, size: int) -> None:
        """Cuts off, or fills with zeros. TooLarge."""
        if size > self._bytes_max:
            raise errors.TooLarge(f"a value has {self._bytes_max} bytes at most")
        del self.content[size:]
        self.content.extend(bytes(size - self.size))
        self._changed = True
