"""Finds a path among the rows of a backup, by the readers of files/, kv/ and forge/."""

import os
from collections.abc import Sequence
from typing import Final, cast

import trio

from aspenfs import errors
from aspenfs.chunks.core.backends import LocalChunks
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.files import api as files
from aspenfs.features.forge import api as forge
from aspenfs.features.kv import api as kv
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.state import Listable
from aspenfs.stored.reader import BackupState, Entry

_READERS: Final = {reader.name: reader for reader in (files.READER, forge.READER, kv.READER)}
PREFIXES: Final = {name: reader.prefixes for name, reader in _READERS.items()}


class StateStore(MemoryStore):
    """A Store whose reads go to a given state."""

    def __init__(self, state: Listable) -> None:
        super().__init__(SystemClock(), SystemEntropy(), trio.Event)
        self.engine = Engine(state, SystemClock(), SystemEntropy(), trio.Event)
        self.get = self.engine.get
        self.range = self.engine.range
        self.page = self.engine.page


class BackupEntries:
    """The entries of a state. What has no time of its own gets `time_ns`."""

    def __init__(self, state: Listable, time_ns: int) -> None:
        store = StateStore(state)
        chunks = RefcountedChunks(store, cast(LocalChunks, None))
        self._state = BackupState(store, chunks, SystemClock(), time_ns)

    def find(self, names: Sequence[bytes]) -> Entry:
        """Returns the entry at a path, without following symbolic links. Raises NotFound."""
        # The root lists the trees' names without reading them. For a path, only its own tree is read.
        entry = self._state.directory(b"", lambda: [self._state.directory(name, tuple) for name in PREFIXES])
        if names:
            entry = self._state.directory(b"", lambda: [_READERS[names[0]].backup(self._state)])
        for depth, name in enumerate(names):
            wanted = (name, name + b".git") if names[0] == b"forge" else (name,)
            below = next((child for child in entry.children() if child.name in wanted), None)
            if below is None:
                above, path = (os.fsdecode(b"/".join(part)) for part in (names[:depth], names))
                if entry.target:
                    raise errors.NotFound(f"{above} is a link to {os.fsdecode(entry.target)}: name that path")
                raise errors.NotFound(
                    f"the backup does not contain {path}; --list --path {above} lists the available paths"
                )
            entry = below
        return entry
