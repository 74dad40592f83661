"""Finds the remover for a trash item: a process of this mount, or the one that a client has reported."""

from aspenfs.features.files.core.trash.rows import UNKNOWN_REMOVER, Remover, retention_ns
from aspenfs.features.files.core.volume import Volume
from aspenfs.vfs.removers import RemovingProcesses
from aspenfs.vfs.tree import Caller


class Removers:
    def __init__(self, volume: Volume) -> None:
        self._store = volume.store
        self._local = RemovingProcesses(b"%d" % volume.store.node_id, lambda: volume.monotonic_ns() / 10**9)

    def note_writer(self, ino: int, caller: Caller) -> None:
        if caller.pid and retention_ns(self._store):
            self._local.note_writer(ino, caller)

    def identify(self, caller: Caller | None, ino: int) -> Remover:
        process = getattr(caller, "remover", None) or self._local.identify(caller, ino)
        remover = UNKNOWN_REMOVER if process is None else Remover(*process)
        return remover if caller is None else remover._replace(uid=caller.uid)
