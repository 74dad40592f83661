"""Reports the changes of secrets/ for inotify, by comparing what each watcher's policies show."""

import stat
from collections.abc import AsyncIterator, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, override

from aspenfs import errors
from aspenfs.features.access.core.mounts import STORAGE_BYTES
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.secrets.core.kv.rows import METADATA
from aspenfs.features.secrets.core.plain_keys import MOUNT as PLAIN
from aspenfs.features.secrets.tree.engines.kv import FIELDS_END
from aspenfs.features.secrets.tree.inodes import SecretInodes
from aspenfs.features.secrets.tree.key_names import as_bytes, as_text
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Event
from aspenfs.vfs.inotify.source import ITSELF, PAGE_NAMES, ChangeSource, Entry

_ROW_AT: Final = len(ENTRIES) + STORAGE_BYTES  # where the row's name begins in a key of the store
_WAY: Final = (0,)  # the content of a directory that lists only some of its names


class SecretChanges(ChangeSource):
    def __init__(self, inodes: SecretInodes) -> None:
        self._inodes = inodes

    def _path(self, ino: int, name: bytes = ITSELF) -> str:
        if (place := self._inodes.describe(ino)) is None:
            raise errors.NotFound(f"unknown inode {ino}")
        return f"{place[0]}/{as_text(name)}".strip("/")

    @override
    async def entry(self, ino: int, name: bytes) -> Entry | None:
        try:
            view_stat = await self._inodes.find_unaudited(ino, self._path(ino, name))
        except errors.NotFound, errors.NameTooLong:
            return None
        if view_stat.is_way:
            return Entry(0, view_stat.mode, _WAY)
        content = () if stat.S_ISDIR(view_stat.mode) else view_stat[1:4]  # size, time and version
        return Entry(0, view_stat.mode, content)

    @override
    async def names(self, ino: int) -> AsyncIterator[Sequence[bytes]]:
        pager = await self._inodes.list_unaudited(ino)
        after: str | None = ""
        while after is not None:
            names, after = pager(after, PAGE_NAMES)
            yield [as_bytes(name) for name in names]

    @override
    def is_directory(self, ino: int) -> bool:
        return ino in self._inodes.directories

    @override
    def path_of(self, ino: int) -> Sequence[bytes]:
        return [as_bytes(name) for name in self._path(ino).split("/") if name]

    @override
    def shared_name(self, ino: int, name: bytes) -> bytes:
        with suppress(errors.NotFound):
            return as_bytes(self._path(ino, name))
        return b""

    @override
    def depends_on(self, ino: int, keyspaces: Container[bytes]) -> bool:
        is_plain = self.shared_name(ino, ITSELF).partition(b"/")[0] == PLAIN.path.encode()
        return ENTRIES[:2] in keyspaces or (is_plain and KEYS in keyspaces)

    @override
    def before(self, events: Iterable[Event], ino: int, now: dict[bytes, Entry]) -> dict[bytes, Entry]:
        former = dict(now)
        here = self._path(ino)
        if here.startswith("."):  # such as .metadata/, which has the same names
            here = here.partition("/")[2]
        for path, event in reversed(list(self._paths(events))):
            if f"{here}/".startswith((f"{path}/", f"{path}{FIELDS_END}/")):  # derived from it
                former = {name: entry._replace(content=()) for name, entry in former.items()}
            elif path.startswith(f"{here}/") and stat.S_ISDIR(now[ITSELF].mode):
                name, is_below, _ = as_bytes(path[len(here) + 1 :]).partition(b"/")
                if event.previous is None:
                    former.pop(name, None)
                elif name in now:
                    former[name] = now[name]._replace(content=())
                elif now[ITSELF].content == _WAY:
                    continue
                elif not is_below and event.key.startswith(ENTRIES) and not here.endswith(FIELDS_END):
                    former[name] = Entry(0, stat.S_IFREG)  # the right to list showed this name
                else:  # the name may have been hidden, so only the directory gets an event
                    former[ITSELF] = now[ITSELF]._replace(attributes=(0,))
        return former

    def _paths(self, events: Iterable[Event]) -> Iterator[tuple[str, Event]]:
        """Yields the path of each changed secret or key, and for other engines that of their mount."""
        core = self._inodes.core
        mounts = {known.storage: known for known in core.opened().mounts.known} if core.seal.is_open else {}
        for event in events:
            key = event.key
            if key.startswith(KEYS):
                yield f"{PLAIN.path}/{as_text(key[len(KEYS) :])}", event
            elif key.startswith(ENTRIES) and (mount := mounts.get(key[len(ENTRIES) : _ROW_AT].hex())):
                if mount.type != "kv":
                    yield mount.path, event
                elif (row := as_text(key[_ROW_AT:])).startswith(METADATA):
                    yield f"{mount.path}/{row.removeprefix(METADATA)}", event
