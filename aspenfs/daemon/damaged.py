"""Damaged rows of the state, in the words of people: in the log, and in `aspen status`.

Belongs here: finding the names in a thread, once for each row; wording. Not here: finding damage
(`runtime/state/damage.py`), what rows are (`filesystem/damaged.py`).
"""

import logging
from typing import Final

import trio

from aspenfs import errors
from aspenfs.filesystem.damaged import Place, places
from aspenfs.runtime.membership.cluster_view import Problem
from aspenfs.runtime.store.node_store import NodeStore

log = logging.getLogger(__name__)

_SHOWN: Final = 3
_ALONE: Final = (
    "reading that gives EIO, all else goes on. Restore a backup (aspen restore), or give it up: unmount, "
    "then aspen check --offline --repair. Look at the disk too: it changes what it stores"
)
_SHARED: Final = (
    "reading that gives EIO here until this node has fetched the state of another one, which it does by "
    "itself. Look at the disk: it changes what it stores"
)


class DamagedRows:
    """`run` beside the store."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._places: dict[bytes, Place] = {}
        self._changed = trio.Event()
        self._changed.set()
        store.damage.noticed.append(lambda: self._changed.set())

    async def run(self) -> None:
        """Names what was found, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            rows = self._store.damage.rows
            self._places = {key: place for key, place in self._places.items() if key in rows}
            new = [key for key in rows if key not in self._places]
            if not new:
                continue
            try:
                found = await trio.to_thread.run_sync(self._find, new)
            except errors.AspenError as error:  # another state is on its way, or this one is a ruin
                log.error("damaged on disk: %d rows of the state; they have no names: %s", len(new), error)
                continue
            self._places |= found
            for place in found.values():
                log.error("damaged on disk: %s: %s", place, self._advice)

    def _find(self, new: list[bytes]) -> dict[bytes, Place]:
        with self._store.snapshot() as snapshot:
            return places(snapshot, new)

    @property
    def _advice(self) -> str:
        return _ALONE if self._store.alone else _SHARED

    def problem(self) -> Problem | None:
        """For the status: None if no row is known to be damaged."""
        rows = self._store.damage.rows
        if not rows:
            return None
        names = [str(self._places.get(key, f"the row {key[:40].hex()}")) for key in list(rows)[:_SHOWN]]
        more = f" and {len(rows) - _SHOWN} more" if len(rows) > _SHOWN else ""
        return Problem(f"damaged on disk: {', '.join(names)}{more}", self._advice)
