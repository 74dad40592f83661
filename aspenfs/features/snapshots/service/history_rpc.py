"""The control methods for the history of files (docs/dev/design/control-socket.md).

files.keep
    params  keep_s (0 = off) and budget_bytes; nil = unchanged
    result  {keep_s, budget_bytes, oldest, newest}
"""

from typing import Any

from aspenfs.control.command import Call, Command
from aspenfs.features.resources import Resources
from aspenfs.features.snapshots.core.history import Settings
from aspenfs.features.snapshots.service.rpc import _param
from aspenfs.features.snapshots.tree.tree import SnapshotsTree


class HistoryControl:
    def __init__(self, resources: Resources, tree: SnapshotsTree) -> None:
        self._resources = resources
        self._history = tree.history

    def commands(self) -> dict[str, Command]:
        return {"files.keep": Command(self._keep, slow=True, audited=bool)}

    async def _keep(self, call: Call) -> Any:
        history = self._history
        await history.store.barrier()
        given = {name: _param(call, name, int) for name in Settings._fields}
        if changes := {name: value for name, value in given.items() if value is not None}:
            await history.change_settings(history.settings()._replace(**changes))
            await history.catalog.settle()
            await history.take_if_changed()
            while expired := history.expired():
                await history.delete(expired)
        oldest = history.oldest()
        newest = history.newest()
        return history.settings()._asdict() | {
            "oldest": oldest and oldest.name,
            "newest": newest and newest.name,
        }
