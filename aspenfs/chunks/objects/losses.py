"""Remembers the chunks that a read or a check has found in no object and on no node.

A loss is a problem until its chunk can be read again, or nothing refers to it any more. The digests are kept
in a file of the state directory, so that a restart does not make the node healthy.
"""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.core.locations import Location, location_in
from aspenfs.chunks.core.references import count_in
from aspenfs.chunks.objects.catalog import ObjectCatalog
from aspenfs.host.state_directory import identity
from aspenfs.monitoring import conditions

FILE_NAME: Final = "lost-chunks"
_KEPT_MAX: Final = 1_024  # `aspen check` finds the others
_AGAIN_S: Final = 10.0  # between two requests for an object that is still lost
_ADVICE: Final = (
    "`aspen check` names their files. Put the objects back, or restore the files from a backup, or delete "
    "them with the snapshots and the trash that keep them"
)


class LostChunks:
    def __init__(self, catalog: ObjectCatalog, directory: Path | None) -> None:
        self._catalog = catalog
        self._file = directory and directory / FILE_NAME
        self._lost: dict[bytes, None] = {}  # the next to be read again comes first
        with suppress(OSError, ValueError):
            self.note(map(bytes.fromhex, self._file.read_text().split() if self._file else ()))
        self._saved = set(self._lost)
        self._saving = trio.Lock()

    def note(self, digests: Iterable[bytes]) -> None:
        for digest in digests:
            if len(self._lost) < _KEPT_MAX:
                self._lost[digest] = None

    def _needed(self) -> dict[bytes, Location]:
        """Returns the lost chunks that are still referenced, with their locations."""
        needed = {}
        for digest in self._lost:
            row = self._catalog.row(digest)
            if count_in(row) > 0 and (location := location_in(row)):
                needed[digest] = location
        return needed

    def problems(self) -> list[conditions.Finding]:
        if not (needed := self._needed()):
            return []
        url = self._catalog.url(min(needed.values()).place)
        cause = f"chunks are missing or damaged in {url}: reading their files gives EIO"
        return [conditions.OBJECTS_LOST(cause, _ADVICE)]

    def has_work(self) -> bool:
        return bool(self._lost or self._saved)

    async def step(self) -> float:
        await self.review()
        await self.save()
        return _AGAIN_S if self._lost else 0

    async def review(self) -> None:
        """Reads the chunks again, up to the first that is still lost."""
        needed = self._needed()
        self._lost = dict.fromkeys(needed)
        with suppress(errors.BucketError):  # a condition of its own
            for digest, location in needed.items():
                is_back = await self._catalog.read({digest: location})
                self._lost.pop(digest, None)
                if not is_back:
                    return self.note([digest])

    async def save(self) -> None:
        if self._file and (lost := set(self._lost)) != self._saved:
            text = "".join(f"{digest.hex()}\n" for digest in lost)
            with suppress(OSError):  # on a full disk, the next step tries again
                async with self._saving:
                    await trio.to_thread.run_sync(identity.write_file, self._file, text.encode())
                self._saved = lost
