"""Open read-only files whose content is in memory. Files that can be written are in `buffer.py`.

A status that changed between two reads would be torn, so each open file keeps the bytes that it began with.
"""

from typing import override

from aspenfs.vfs.tree import OpenFile


class BytesFile(OpenFile):
    """An open file that the kernel may cache: its inode always has this content, and stat(2) its length."""

    def __init__(self, content: bytes) -> None:
        self.content = content

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return self.content[offset : offset + size]


class FrozenFile(BytesFile):
    """An open file with the content from the time it was opened. The kernel caches no page of it, and reads
    it to its end whatever length stat(2) reports.
    """

    direct_io = is_generated = True
    keep_cache = False

    @override
    def generated_content(self) -> bytes:
        return self.content
