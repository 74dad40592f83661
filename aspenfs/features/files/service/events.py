"""Decodes the changed rows of one revision into the events of files/, with the paths as of that revision."""

import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import trio

from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import StreamEvent, subject_of
from aspenfs.features.events.service.name_index import NameIndex
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.layout import DIRENT_PREFIX, EXTENT_PREFIX, INODE_PREFIX, XATTR_PREFIX, Inode
from aspenfs.formats.text import json_bytes
from aspenfs.state_machine.journal import JournalEntry
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.store import Store

_KINDS: Final = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}
_PATH_BYTES_MAX: Final = 16 * 1024  # four times PATH_MAX; a longer path is cut
_DEPTH_MAX: Final = 2_048  # as deep as PATH_MAX reaches
_LINKS_MAX: Final = 100  # names of one file by which a prefix finds its events


def decoder(store: Store, directory: Path) -> EventDecoder:
    names = NameIndex(store, DIRENT_PREFIX, trio.lowlevel.checkpoint, trio.Lock(), directory)

    async def decode(entry: JournalEntry) -> list[StreamEvent]:
        await names.reach(entry.revision)
        revision = _Revision(names, entry)
        return [*revision.of_names(), *revision.of_inodes()]

    return EventDecoder((b"f/",), ("files.",), ("files/",), decode, names.forget)


class _Revision:
    """Derives the file events of one revision.

    In this class a *name* is the parent's inode number (8 bytes) followed by the entry's name.
    """

    def __init__(self, names: NameIndex, entry: JournalEntry) -> None:
        self._names = names
        self._revision = entry.revision
        self._changes = entry.changes
        self._keys = {change.key for change in entry.changes}
        self._dirents = [change for change in entry.changes if change.key.startswith(DIRENT_PREFIX)]

    def of_names(self) -> Iterator[StreamEvent]:
        # A `dirent` is an entry's value, which has the inode. One that loses a name and gains one was
        # renamed.
        lost = [(change.old, change.key[3:]) for change in self._dirents if change.old]
        added = [(change.new, change.key[3:]) for change in self._dirents if change.new]
        sources = dict(lost)
        targets = dict(added)
        for dirent, name in lost:
            # The file that a rename replaces has no event: its path goes on existing.
            if dirent not in targets and name not in targets.values():
                yield _event("unlink", [self._path(name, self._revision - 1)], _mode(dirent))
        for dirent, name in added:
            path = self._path(name, self._revision)
            if dirent in sources:
                old = self._path(sources[dirent], self._revision - 1)
                yield _event("rename", [path, old], _mode(dirent))
            else:
                yield _event("create", [path], _mode(dirent))

    def of_inodes(self) -> Iterator[StreamEvent]:
        """Yields the events "write" and "attributes", by comparing the old and the new row of each inode.

        A file was written if its extents or its size have changed, and its new mtime is then no change of
        attributes. A new inode is compared with itself, so it can yield only "write".
        """
        parents = {change.key[3:11] for change in self._dirents}  # their times change with their entries
        for change in self._changes:
            number = change.key[3:]
            if change.key.startswith(INODE_PREFIX) and change.new is not None and number not in parents:
                yield from self._of_inode(number, change.old, change.new)

    def _of_inode(self, number: bytes, old_row: bytes | None, new_row: bytes) -> Iterator[StreamEvent]:
        new = _inode(new_row)
        old = _inode(old_row or new_row)
        is_written = EXTENT_PREFIX + number in self._keys or new.size != old.size
        changed = [name for name in ("mode", "uid", "gid") if getattr(new, name) != getattr(old, name)]
        if new.mtime != old.mtime and not is_written:
            changed.append("mtime")
        if old_row and XATTR_PREFIX + number in self._keys:
            changed.append("xattrs")
        if not is_written and not changed:
            return
        paths = self._paths(number)
        if paths and is_written:
            yield _event("write", paths, new.mode, size=new.size)
        if paths and changed:
            mode = f"{stat.S_IMODE(new.mode):04o}"
            yield _event("attributes", paths, new.mode, changed=changed, mode=mode, uid=new.uid, gid=new.gid)

    def _paths(self, number: bytes) -> list[bytes]:
        """Returns the paths of an inode at this revision; none for a file without a name."""
        if number == pack_u64(layout.ROOT):
            return [b""]
        return [
            self._path(name, self._revision) for name in self._names_of(number, self._revision)[:_LINKS_MAX]
        ]

    def _path(self, name: bytes, revision: int) -> bytes:
        parts = [name[8:]]
        while above := self._names_of(name[:8], revision):
            if len(parts) == _DEPTH_MAX:
                parts.append(b"")  # no name is empty, so the rest cannot pass for another file's path
                break
            name = above[0]
            parts.append(name[8:])
        return b"/".join(reversed(parts))

    def _names_of(self, number: bytes, revision: int) -> list[bytes]:
        return self._names.at(number[::-1], revision)  # big-endian in keys, little-endian in values


def _inode(start: bytes) -> Inode:
    return layout.unpack_inode(start.ljust(layout.INODE.size, b"\0"))


def _mode(dirent: bytes) -> int:
    return int(layout.DIRENT.unpack(dirent)[1]) << 12


def _event(action: str, paths: list[bytes], file_mode: int, **more: Any) -> StreamEvent:
    """Builds a `files.*` event. After the subject, `paths` has a rename's old path, or other hard links."""
    if any(len(path) > _PATH_BYTES_MAX or path.startswith(b"/") for path in paths):
        paths = [path[:_PATH_BYTES_MAX] for path in paths]
        more["truncated"] = True
    if action == "rename":
        more |= json_bytes("old_path", paths[1])
    subjects = [subject_of(b"files/" + path) for path in paths]
    data = {**json_bytes("path", paths[0]), "kind": _KINDS.get(stat.S_IFMT(file_mode), "special"), **more}
    moves_tree = stat.S_ISDIR(file_mode) and action == "rename"
    below = [f"{subject}/" for subject in subjects] if moves_tree else []
    return StreamEvent(f"files.{action}", subjects[0], data, also=subjects[1:], below=below)
