"""Verifies all chunks on this node's disk once a month, slowly, so that bit rot is found while copies exist.

It takes no lock and puts nothing aside. The chunk store records the damage, and
`chunks/replication/healing.py` repairs it. The progress is saved after each segment, in `blobs/scrub.json`.
"""

import json
import logging
import math
import os
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import trio

from aspenfs.chunks.local.store import ChunkStore
from aspenfs.host.loop import recurring
from aspenfs.host.state_directory import identity
from aspenfs.limits import MIB
from aspenfs.seams import Clock

logger = logging.getLogger(__name__)

FILE: Final = "blobs/scrub.json"
PERIOD_S: Final = 30 * 86_400  # from the end of one pass to the start of the next
FIRST_S: Final = 86_400  # before the first pass, which should not add to the load of a join or an upgrade
BYTES_PER_S: Final = 4 * MIB  # some 10 TiB a month
_PAUSE_S_MIN: Final = 0.01  # after a small chunk
_LOOK_S: Final = 1.0  # on the shared timer, so an idle daemon does not wake for it
_DAMAGED_MAX: Final = 100  # prefixes of damaged chunks that are saved; one is enough to keep the alarm


class ScrubProgress(NamedTuple):
    """The content of FILE. The time is in seconds since the epoch."""

    due_s: int  # of the pass that is under way, or of the next one
    segment: int = 0  # that pass has verified the segments up to this id
    damaged: tuple[int, ...] = ()  # digest prefixes: a restart must not end their alarm for a month


class ChunkScrubber:
    """The background task that scrubs the chunk store in the state directory `directory`."""

    def __init__(self, chunk_store: ChunkStore, directory: Path, clock: Clock) -> None:
        self._chunk_store = chunk_store
        self._directory = directory
        self._clock = clock
        self._progress = ScrubProgress(self._now_s() + FIRST_S)
        self._to_recheck: list[int] = []  # the damage that an earlier process has found

    async def run(self) -> None:
        if (saved := self._load()) is None:
            await self._save(self._progress)
        else:
            self._progress = saved
            self._to_recheck = list(saved.damaged)
        await recurring.CHUNK_SCRUBBING.repeat(_LOOK_S, self._work, self._has_work, run_s_max=math.inf)

    def _now_s(self) -> int:
        return self._clock.time_ns() // 10**9

    def _is_due(self) -> bool:
        left_s = self._progress.due_s - self._now_s()
        was_clock_ahead = left_s > 2 * PERIOD_S
        return left_s <= 0 or was_clock_ahead

    def _has_work(self) -> bool:
        return bool(self._to_recheck) or self._is_due()

    async def _work(self) -> None:
        while self._to_recheck:
            self._chunk_store.recheck(self._to_recheck.pop())
            await trio.sleep(_PAUSE_S_MIN)
        if self._is_due():
            await self._finish_pass()

    async def _finish_pass(self) -> None:
        # Segments that begin meanwhile have new chunks, or those that a compaction has just verified.
        for segment, path in sorted(self._chunk_store.segment_paths().items()):
            if segment > self._progress.segment:
                await self._verify(segment, self._directory / path)
                await self._save(self._progress._replace(segment=segment))
        await self._save(ScrubProgress(self._now_s() + PERIOD_S))
        logger.info("chunks are scrubbed damaged=%d", self._chunk_store.stats().damaged)

    async def _verify(self, segment: int, path: Path) -> None:
        await trio.to_thread.run_sync(_drop_pages, path)  # cached pages would hide what the disk has
        for prefix, length in self._chunk_store.records(segment):
            self._chunk_store.recheck(prefix)
            await trio.sleep(max(length / BYTES_PER_S, _PAUSE_S_MIN))
        await trio.to_thread.run_sync(_drop_pages, path)  # they would displace pages that are in use

    def _load(self) -> ScrubProgress | None:
        """Returns the saved progress, or None if the file is missing or damaged."""
        try:
            fields = json.loads((self._directory / FILE).read_bytes())
            damaged = tuple(prefix for prefix in map(int, fields["damaged"]) if 0 <= prefix < 1 << 64)
            return ScrubProgress(int(fields["due_s"]), int(fields["segment"]), damaged)
        except OSError, ValueError, KeyError, TypeError, OverflowError:
            return None

    async def _save(self, progress: ScrubProgress) -> None:
        damaged = sorted(self._chunk_store.damaged_prefixes())[:_DAMAGED_MAX]
        self._progress = progress._replace(damaged=tuple(damaged))
        text = json.dumps(self._progress._asdict()) + "\n"
        try:
            await trio.to_thread.run_sync(identity.write_file, self._directory / FILE, text.encode())
        except OSError as error:  # a full disk is scrubbed too; a restart then repeats some work
            logger.info("the progress of the scrub is not saved: %s", error)


def _drop_pages(path: Path) -> None:
    """Drops a segment from the page cache, unless a compaction has removed it."""
    with suppress(OSError), path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
