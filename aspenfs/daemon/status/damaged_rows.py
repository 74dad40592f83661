"""Reports damaged rows of the state by path or key, in the log and in `aspen status`.

Damage is detected by `cluster/state/damage.py`. `features/files/core/damage.py` works out what a row belongs
to.
"""

import logging
from typing import Final

import trio

from aspenfs import errors
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.files.core.damage import RowDescription, describe_rows
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

log = logging.getLogger(__name__)

_SHOWN: Final = 3
_ALONE: Final = (
    "reading the damaged data gives EIO, and everything else works. Restore a backup (aspen restore), or "
    "discard that data: unmount, then aspen check --offline --repair. Check the disk too, because it is "
    "corrupting data"
)
_SHARED: Final = (
    "reading the damaged data gives EIO on this node until it has fetched the state from another member, "
    "which it does automatically. Check the disk, because it is corrupting data"
)


class DamagedRows:
    """The background task that resolves each damaged row to a readable name, once and in a thread."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._places: dict[bytes, RowDescription] = {}
        self._changed = trio.Event()
        self._changed.set()
        store.damage.noticed.append(lambda: self._changed.set())

    async def run(self) -> None:
        """Resolves and logs newly detected damaged rows, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed = trio.Event()
            rows = self._store.damage.rows
            self._places = {key: place for key, place in self._places.items() if key in rows}
            new = [key for key in rows if key not in self._places]
            if not new:
                continue
            try:
                new_places = await trio.to_thread.run_sync(self._find, new)
            except errors.AspenError as error:  # the state is being replaced, or is too damaged to read
                log.error(
                    "damaged on disk: %d rows of the state; their names cannot be determined: %s",
                    len(new),
                    error,
                )
                continue
            self._places |= new_places
            for place in new_places.values():
                log.error("damaged on disk: %s: %s", place, self._advice)

    def _find(self, new: list[bytes]) -> dict[bytes, RowDescription]:
        with self._store.read_view() as read_view:
            return describe_rows(read_view, new)

    @property
    def _advice(self) -> str:
        return _ALONE if self._store.is_only_member else _SHARED

    def problem(self) -> ClusterProblem | None:
        """Returns the problem for `aspen status`, or None if no row is known to be damaged."""
        rows = self._store.damage.rows
        if not rows:
            return None
        names = [str(self._places.get(key, f"the row {key[:40].hex()}")) for key in list(rows)[:_SHOWN]]
        more = f" and {len(rows) - _SHOWN} more" if len(rows) > _SHOWN else ""
        return conditions.STATE_DAMAGED(
            f"damaged on disk: {', '.join(names)}{more}", self._advice, subject=conditions.HOST
        )
