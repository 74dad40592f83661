"""A client's session on a member: its open files, and with them its locks.

A session outlives its connection by SESSION_S, so a client resumes it after a broken connection or a restart
of either daemon. Its open files of files/ and kv/ are handles of the member's `FileSystem`, which the
daemon's successor inherits. What a client has cached belongs to a connection (`client_cache.py`).
"""

import hashlib
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.exports.core.export import SECRETS, ExportPath
from aspenfs.features.exports.core.protocol import TREE_SHIFT
from aspenfs.features.exports.service.permissions import ExportUser
from aspenfs.features.exports.service.registry import Grant
from aspenfs.features.exports.service.scopes import FilesScope, KvScope, Scope, SecretsScope
from aspenfs.features.secrets.core.router import CallerCredentials
from aspenfs.features.secrets.tree.kv import SecretWriter
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.seams import Clock
from aspenfs.vfs.coherence import Coherence
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.tree import OpenFile

log = logging.getLogger(__name__)

HANDLES_MAX: Final = 8192  # of one session
DRAFTS_MAX: Final = (
    16  # open secrets of one session, each of up to 1 MiB in memory, that are large or written
)
_SMALL_BYTES: Final = 4096


class Member(NamedTuple):
    """The parts of the member that serve all sessions.

    `coherence` has the barriers of `consistency=open`, whatever the member's own mount has. `records` is the
    ledger's table of sessions' handles: by session and handle, the member's handle, the path and the flags.
    """

    filesystem: FileSystem
    coherence: Coherence
    files: FilesScope
    kv: KvScope
    secrets: SecretsTree
    clock: Clock
    records: dict[tuple[bytes, int], Any]
    has_locks: bool  # otherwise the member's kernel keeps its locks to itself


@dataclass(slots=True)
class Opened:
    """A file that a client has open. `fh` is the member's handle for it, or 0 in secrets/."""

    path: ExportPath
    number: int  # of its inode, as on the wire
    flags: int
    target: OpenFile
    fh: int = 0
    pid: int = 0  # on the client, of the last process that took a lock through it
    is_changed: bool = False  # since it was opened
    failure: errors.AspenError | None = None  # of a write that the client has not waited for

    @property
    def ino(self) -> int:
        return self.number & ~(-1 << TREE_SHIFT)


class Session:
    """One client mount, as its member knows it. `salt` keeps its lock owners apart from all others, and
    `revision` is that of the export's row. A session that was inherited has no grant until `admit`.
    """

    grant: Grant
    user: ExportUser
    scopes: tuple[Scope, ...]
    paths: Mapping[bytes, ExportPath]  # by id

    def __init__(self, member: Member, key: bytes, salt: bytes, revision: int) -> None:
        self.member, self.key, self.salt, self.revision = member, key, salt, revision
        self.handles: dict[int, Opened] = {}
        self.open_counts = Counter[int]()  # by number
        self.is_admitted, self._remote = False, ""

    def admit(self, grant: Grant, remote: str) -> None:
        """Prepares the session for a new connection from the host `remote`."""
        member, export = self.member, grant.stored.export
        self.grant, self.user = grant, ExportUser(export.uid, export.gid)
        self.paths = {path.id: path for path in export.paths}
        caller = CallerCredentials(grant.identity.shown, remote=remote, client=grant.client)
        secrets = SecretsScope(member.secrets.for_client(caller), export, self.user)
        is_same = self.is_admitted and remote == self._remote  # its drafts stay visible
        self.scopes = member.files, member.kv, self.scopes[SECRETS] if is_same else secrets
        self.is_admitted, self._remote = True, remote

    def owner_of(self, owner: int) -> int:
        """Returns the member's id for a lock owner of the client's kernel."""
        digest = hashlib.blake2b(owner.to_bytes(8, "big"), key=self.salt, digest_size=8).digest()
        return int.from_bytes(digest, "big")

    # --- open files ---

    def file(self, handle: int) -> Opened:
        if handle not in self.handles:
            raise errors.BadHandle("this file is not open on the member")
        return self.handles[handle]

    def check_room(self, path: ExportPath) -> None:
        """Raises TooManyFiles if the client may open no more files below `path`."""
        is_full = len(self.handles) >= HANDLES_MAX
        if path.tree == SECRETS and not is_full:
            secrets = (opened.target for opened in self.handles.values() if not opened.fh)
            is_full = sum(map(_is_large, secrets)) >= DRAFTS_MAX
        if is_full:
            raise errors.TooManyFiles("this client has too many open files")

    async def add(self, handle: int, opened: Opened) -> None:
        """Registers an open file. One that has the same handle, from a call that is repeated, is released."""
        filesystem, former = self.member.filesystem, self._remove(handle)
        if opened.path.tree != SECRETS:
            tree = self.scopes[opened.path.tree].tree
            inode = filesystem.inodes.inode_of(tree, opened.ino)
            filesystem.inodes.describe_held(inode)
            opened.fh = filesystem.add_handle(tree, inode, opened.target)
            self.member.records[self.key, handle] = opened.fh, opened.path, opened.number, opened.flags
        self._keep(handle, opened)
        if former is not None:
            await self._release(former, stores=False)

    def inherit(self, handle: int, record: Any) -> bool:
        """Goes on with an open file of the previous daemon. Returns False if the ledger has not kept it."""
        fh, path, number, flags = record
        if (kept := self.member.filesystem.handles.get(fh)) is not None:
            self._keep(handle, Opened(ExportPath(*path), number, flags, kept.target, fh, is_changed=True))
        return kept is not None

    def _keep(self, handle: int, opened: Opened) -> None:
        self.handles[handle] = opened
        self.open_counts[opened.number] += 1

    def _remove(self, handle: int) -> Opened | None:
        if (opened := self.handles.pop(handle, None)) is not None:
            self.member.records.pop((self.key, handle), None)
            self.open_counts[opened.number] -= 1
            if not self.open_counts[opened.number]:
                del self.open_counts[opened.number]
        return opened

    async def release(self, handle: int, *, stores: bool) -> None:
        """Closes a file and frees its locks. Without `stores`, a secret that is half written is dropped."""
        if (opened := self._remove(handle)) is not None:
            await self._release(opened, stores=stores)

    async def _release(self, opened: Opened, *, stores: bool) -> None:
        if opened.fh:
            await self.member.filesystem.release(opened.fh)
            return
        if isinstance(opened.target, SecretWriter) and not stores:
            opened.target.discard()
        await opened.target.release()

    def take_all(self) -> list[Opened]:
        """Removes all open files from the session and from the ledger, for `close`."""
        return [opened for handle in list(self.handles) if (opened := self._remove(handle))]

    async def close(self, files: Iterable[Opened]) -> None:
        """Closes the files of a session that has ended, which frees their locks."""
        for opened in files:
            try:
                await self._release(opened, stores=False)
            except errors.AspenError as error:
                log.warning("clients: a file of an ended session was not closed: %s", error)


def _is_large(secret: OpenFile) -> bool:
    return len(getattr(secret, "content", b"")) > _SMALL_BYTES or isinstance(secret, SecretWriter)
