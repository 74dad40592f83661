"""Decides when to compact the history of keys, and proposes the entries.

The history is limited in revisions, and in bytes by the free disk space. `state_machine/history_size.py`
measures it, and `state_machine/history.py` defines what an entry drops.
"""

from collections.abc import Callable
from typing import Final

import trio

from aspenfs.cluster.store.disk_space import DiskSpace
from aspenfs.cluster.store.writer import CommandWriter
from aspenfs.limits import MIB
from aspenfs.state_machine import history
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.history_size import HISTORY_BYTES_MAX

HISTORY_BYTES_MIN: Final = 1 * MIB  # kept even on a full disk, so that watchers of small keys go on
HISTORY_SETTLE_S: Final = 30.0  # for watchers to read a revision that alone exceeds the bound
_FREE_SHARE: Final = 8  # history takes at most an eighth of what is free


class HistoryCompaction:
    def __init__(
        self, engine: Engine, writer: CommandWriter, space: DiskSpace, free_bytes: Callable[[], int]
    ) -> None:
        self._engine, self._writer, self._space, self._free_bytes = engine, writer, space, free_bytes
        self._excess_since_s: float | None = None

    async def take_turn(self) -> None:
        """Compacts the history if it exceeds its limits."""
        engine = self._engine
        revision = self._due()
        if revision is not None:
            # The newest revision cannot be forgotten, but this entry makes a newer one for the next turn.
            await self._writer.compact(max(min(revision, engine.revision), history.compacted(engine.overlay)))

    def _due(self) -> int | None:
        engine, now_s = self._engine, trio.current_time()
        if self._space.is_full:
            return engine.compaction_due(HISTORY_BYTES_MIN, is_strict=True)
        bytes_max = min(max(self._free_bytes() // _FREE_SHARE, HISTORY_BYTES_MIN), HISTORY_BYTES_MAX)
        gentle, strict = engine.compaction_due(bytes_max), engine.compaction_due(bytes_max, is_strict=True)
        if gentle is not None or strict is None:
            self._excess_since_s = None
            return gentle
        if self._excess_since_s is None:
            self._excess_since_s = now_s
        return strict if now_s - self._excess_since_s >= HISTORY_SETTLE_S else None
