"""The directory secrets/ of the FUSE mount.

    secrets/<mount>/…              the files of a mounted engine
    secrets/.versions/<mount>/…    older versions of KV secrets
    secrets/.metadata/<mount>/…    their settings and history
    secrets/.env/<mount>/…         their fields as KEY=value lines
    secrets/sys/…                  the seal status of this node

The kernel caches no content and no names, and attributes only briefly. Each open(2) checks the policies of
the calling user again. While this node is sealed, everything except sys/ fails with ENOKEY.

So each call looks up every part of its path. The tree keeps those attributes until a row of the secrets
changes, or the host's groups must be looked up again. For as long it keeps the decision that a user may read
a secret, by which the tap serves the next opens (`vfs/answers.py`). It never keeps a refusal or a decrypted
value, and each of these gets its audit record.

For the daemon's successor, the ledger gets each inode's path and user, and never a value (`readers.py`).

Each user has separate inodes below `secrets/`, one for each path, uid and gid. The kernel compares the mode
of an inode with the caller, so two users who open one secret at the same moment must not share an inode.
Another user can still reach one, as through a bind mount, so each request goes by its caller and not by its
inode (`vfs/guests.py`).

An inode stands for its path, unless this tree renames it while it is open for writing or locking. Then it
moves, as on a disk, so that a program which checks its inode after a lock does not take the next file of that
name for its own. The inode that it replaces goes on showing the new name, but no lookup leads to it.

An error from LOOKUP makes the kernel drop the name, and detach the mounts below it. So a sealed node answers
a LOOKUP in `secrets/` itself with the inode that this user already has, without attributes and uncached. The
GETATTR that the kernel sends before any use of that directory gives ENOKEY.
"""

import logging
import os
import stat
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from aspenfs import errors
from aspenfs.access.core.audit.records import AuditRecord
from aspenfs.access.core.policies.policy import Acl
from aspenfs.access.core.request import JSON, SecretsOperation, SecretsResponse
from aspenfs.access.core.revision_cache import RevisionCache, clear_revision_caches
from aspenfs.access.core.router import AccessCore, Authorizer, CallerCredentials, anonymous_identity
from aspenfs.access.core.tokens.token_rows import UNKNOWN_TOKEN
from aspenfs.features.secrets.core.kv.mount_options import kind_of
from aspenfs.features.secrets.core.pki.owned import ExportOwner
from aspenfs.features.secrets.core.plain_keys import MOUNT as KEYS
from aspenfs.features.secrets.tree import engine_view as areas
from aspenfs.features.secrets.tree.empty_directories import EmptyDirectories
from aspenfs.features.secrets.tree.engine_view import EngineView, ViewStat, directory
from aspenfs.features.secrets.tree.inotify import SecretChanges
from aspenfs.features.secrets.tree.key_names import as_bytes, as_text
from aspenfs.features.secrets.tree.kv import KvSecretsView
from aspenfs.features.secrets.tree.locks import LockedFile, SecretLocks, number_of
from aspenfs.features.secrets.tree.pki import ClientPkiView
from aspenfs.features.secrets.tree.plain_keys import PlainKeysView
from aspenfs.features.secrets.tree.readers import (
    InheritedReader,
    Reader,
    ReaderRecord,
    Repetition,
    VersionFile,
)
from aspenfs.features.secrets.tree.request_files import RequestFile, adopt_request
from aspenfs.features.secrets.tree.reservations import Reservations
from aspenfs.features.secrets.tree.system import SystemView
from aspenfs.features.secrets.tree.writers import (
    DRAFT,
    DraftCopy,
    OpenWriters,
    SecretWriter,
    WrittenView,
)
from aspenfs.state_machine import scopes
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.types import Event
from aspenfs.state_machine.watch import Signal
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.inode_table import ROOT_INO, InodeTable
from aspenfs.vfs.journal_names import WAL_SUFFIXES, database_of
from aspenfs.vfs.ledger import Tables, plain_table
from aspenfs.vfs.lock_table import Lock
from aspenfs.vfs.tree import Attr, Caller, Invalidation, OpenFile, QuickReader, SetAttr, Tree, Usage

log = logging.getLogger(__name__)

SYSTEM: Final = "sys"
KEYSPACE: Final = b"s/"
_WATCHER: Final = -1  # in place of a pid: no process asks, so a refusal is not audited
_ATTRIBUTES_MAX: Final = 20_000  # cached; two for each name
_NO_RIGHTS: Final = Acl([])
ViewFactory = Callable[[areas.ViewContext], EngineView]
# Takes a client's token that is no longer valid, and returns whether a login has replaced it in time.
LoginWait = Callable[[str | None], Awaitable[bool]]
_Result = TypeVar("_Result")


class UserPath(NamedTuple):
    """A path below secrets/ ("" for the root), with the uid and gid of the process that sees it.

    Each has an inode of its own. So the kernel checks permissions against mode bits computed for that user,
    and two users who stat one secret at once never see each other's attributes.
    """

    path: str
    uid: int
    gid: int


class SecretsTree(Tree):
    """The tree secrets/: maps inodes to paths and users, and passes each operation to the path's
    `EngineView`.

    `makes` holds the view factories by (parent directory, mount type). The directory is "" for secrets/
    itself, and the type of KV version 1 is `kv-v1`. With `client`, every caller has those credentials.
    """

    name = "secrets"
    root = ROOT_INO
    entry_timeout_s = 0.0
    attr_timeout_s = 0.05  # the kernel looks at a directory's mode right after its name
    writable = True
    keeps_numbers = has_values = has_quick_readers = has_quick_lookups = True
    keyspaces = (KEYSPACE,)

    def __init__(
        self,
        core: AccessCore,
        makes: Mapping[tuple[str, str], ViewFactory],
        usage: Callable[[], Usage],
        table: Tables = plain_table,
        client: CallerCredentials | None = None,
        *,
        new_event: Callable[[], Signal],
        locks: SecretLocks | None = None,
        reservations: Reservations | None = None,
    ) -> None:
        self._locks, self._client = locks, client
        self._wait_for_login: LoginWait | None = None
        self._report_move: Callable[[int], None] | None = None
        self._field_prefixes: tuple[str, ...] = ()
        self.core, self._makes, self._usage, self._table = core, makes, usage, table
        # All users share the root's inode.
        self._inodes = InodeTable(UserPath("", 0, 0), lambda place: place if place.path else None)
        self._groups = {beside for beside, _ in makes if beside}
        # By directory above, storage, path and type of a mount.
        self._areas: dict[tuple[str, ...], EngineView] = {}
        self._routes: RevisionCache[str, tuple[EngineView, str]] = RevisionCache(core.rules)
        # By `AccessCore.period`, and then the inode, or the parent, the name, the uid and the gid.
        self._attrs: RevisionCache[tuple[object, ...], Attr] = RevisionCache(core.rows, _ATTRIBUTES_MAX)
        # By the period, the path, the uid and the gid: an allowed read, with the digest of its content.
        self._reads: RevisionCache[tuple[object, ...], tuple[Repetition, bytes]] = RevisionCache(core.rows)
        self._writers = OpenWriters(new_event, locks.check if locks else None, reservations)
        self._system = SystemView(core)
        self._listings: dict[int, areas.NamePager] = {}  # of directories that are read
        self._changed_ns = core.clock.time_ns()  # anything below secrets/
        self.directories: set[int] = set()  # the inodes that were last shown as directories
        self.inotify, self.user_inodes, self.read_gate = SecretChanges(self), self, self

    def for_client(
        self,
        client: CallerCredentials,
        owner: ExportOwner | None = None,
        has_environment: bool = False,
        table: Tables = plain_table,
    ) -> "SecretsTree":
        """Returns a tree for one client mount. It shares no inode and no open file with this one, and has
        only KV engines and the certificates of `owner`, whatever is mounted at an exported path later.
        """
        groups = ("", ".env") if has_environment else ("",)
        makes = {
            key: one for key, one in self._makes.items() if key[0] in groups and key[1] in ("kv", "kv-v1")
        }
        if owner is not None:
            makes["", "pki"] = partial(ClientPkiView, owner)
        locks, new_event = self._locks and SecretLocks(self._locks.manager, {}), self._writers.new_event
        reserved = self._writers.reservations and self._writers.reservations.for_client()
        return SecretsTree(
            self.core,
            makes,
            self._usage,
            table,
            client,
            new_event=new_event,
            locks=locks,
            reservations=reserved,
        )

    def limit_to_fields(self, paths: Iterable[str]) -> None:
        """Hides the secrets at and below these paths NAME.d, which may show only the fields of NAME."""
        self._field_prefixes = tuple(f"{path}/" for path in paths)

    def _has_only_fields(self, path: str) -> bool:
        return f"{path}/".startswith(self._field_prefixes)

    def set_client(self, client: CallerCredentials) -> None:
        """Replaces the token or address of a client's tree, also for its open files."""
        self._client = client

    def set_login_wait(self, wait: LoginWait | None) -> None:
        self._wait_for_login = wait

    def move_inodes(self, report: Callable[[int], None] | None) -> None:
        """Makes renames move inodes and report each, or with None ends that."""
        self._report_move = report

    async def _as_client(self, action: Callable[[CallerCredentials], Awaitable[_Result]]) -> _Result:
        """Runs `action` with the client's token, and again with the next one if that was spent or had ended.

        One call can need several uses of a token, so the client could not simply repeat it.
        """
        retry = Retry(UNKNOWN_TOKEN, error=errors.AccessDenied)
        while retry.attempt():
            client = self._client
            assert client is not None
            try:
                return await action(client)
            except errors.AccessDenied as error:
                wait = self._wait_for_login
                if str(error) != UNKNOWN_TOKEN or wait is None or not await wait(client.token):
                    raise

    async def _request_as_client(self, operation: SecretsOperation, path: str, data: JSON) -> SecretsResponse:
        return await self._as_client(lambda one: self.core.request(one, operation, path, data, barrier=False))

    def inode_at(self, place: UserPath) -> int:
        """Returns the inode of a path without looking at what is there; `describe` is its inverse."""
        return self._inodes.number(place)

    # --- paths ---

    def _child(self, parent: int, name: bytes, caller: Caller | None) -> UserPath:
        """Returns the child `name` with the caller's ids, since the parent's inode may be inherited from
        another user.
        """
        above = self._inodes.item(parent)
        uid, gid = (caller.uid, caller.gid) if caller is not None else above[1:]
        if above.path.partition("/")[0] != KEYS.path:  # a key's name may be any bytes
            _require_utf8(name)
        return UserPath(_below(above.path, name), uid, gid)

    async def _at(self, place: UserPath, pid: int = 0) -> tuple[EngineView, Authorizer, str]:
        """Returns the view for a path, the user's `Authorizer`, and the path relative to the view."""
        area, below = await self._area(place.path)
        is_limited = self._has_only_fields(place.path)
        if is_limited and not (isinstance(area, KvSecretsView) and await area.is_field(below)):
            raise errors.NotFound(place.path)
        caller = self._client or CallerCredentials(uid=place.uid, gid=place.gid, pid=max(pid, 0))
        if area is self._system:
            return area, Authorizer(anonymous_identity(caller), _NO_RIGHTS), below
        if self._client and pid != _WATCHER:
            authorizer = await self._as_client(self.core.authorizer)
            return area, authorizer.through(self._request_as_client), below
        authorizer = await self.core.authorizer(caller)
        if pid == _WATCHER:
            authorizer = Authorizer(authorizer.identity, authorizer.subject.acl, send=authorizer.request)
        return area, authorizer, below

    async def _area(self, path: str) -> tuple[EngineView, str]:
        """Returns the view for `path` and the path relative to it. Raises Sealed, or NotFound if no mount
        contains it.
        """
        if path.split("/", 1)[0] == SYSTEM:
            return self._system, path[len(SYSTEM) + 1 :]
        if not self.core.seal.is_open:
            self._routes.clear()
            self._areas.clear()  # with engines that may have keys
            raise errors.Sealed
        known, revision = self._routes.get(path), self.core.store.revision
        if known is not None:
            return known
        opened = self.core.opened()
        beside, _, rest = path.partition("/")
        await opened.mounts.table()
        beside, rest = (beside, rest) if beside in self._groups and not self._is_taken(beside) else ("", path)
        found = await opened.mounts.find(rest)
        if found is None or (beside, kind_of(found[0])) not in self._makes:
            raise errors.NotFound(path)
        mount, below = found
        key = beside, mount.storage, mount.path, kind_of(mount)  # sys/remount and tuning change the last two
        area = self._areas.get(key)
        if area is None:
            context = areas.ViewContext(
                mount.path,
                opened.mounts.engine(mount),
                opened.storage(bytes.fromhex(mount.storage)),
                self.core.clock,
                EmptyDirectories(
                    self._table(f"secrets directories {mount.storage}"),
                    self._table(f"secrets removed directories {mount.storage}"),
                    is_client=self._client is not None,
                ),
                self._writers,
                self.core,
            )
            if self._locks is not None:
                context = context._replace(fence=self._locks.fence, moving_number=self._locks.moving_number)
            area = self._makes[beside, kind_of(mount)](context)
            self._areas[key] = area
        return self._routes.keep(path, (area, below), revision)

    def _is_taken(self, group: str) -> bool:
        """Whether an engine is mounted at or below .env/. It keeps that name, as in release 0.3.0, but
        not for a client with environment files, whose export does not include that engine.
        """
        known = () if self._client else self.core.opened().mounts.known
        return group == ".env" and any(mount.path.partition("/")[0] == group for mount in known)

    def _is_above_mounts(self, path: str) -> bool:
        """Whether `path` is a parent directory of a mount, such as secrets/team for the mount team/kv."""
        return any(name.startswith(f"{path}/") for name in self._mounts())

    def _mounts(self) -> Sequence[str]:
        if not self.core.seal.is_open:
            return ()
        known = self.core.opened().mounts.known
        return [
            f"{beside}/{mount.path}" if beside else mount.path
            for beside, kind in self._makes
            if not self._is_taken(beside)
            for mount in known
            if kind_of(mount) == kind
        ]

    async def _find(self, place: UserPath, pid: int = 0) -> ViewStat:
        if not place.path:
            return directory(listed=True)._replace(lasts=True)
        try:
            area, who, below = await self._at(place, pid)
        except errors.NotFound:
            if self._is_above_mounts(place.path) and not self._has_only_fields(place.path):
                return directory(listed=True)
            raise
        return await area.find(who, below)

    def _attr(self, place: UserPath, found: ViewStat, ino: int = 0) -> Attr:
        is_directory = stat.S_ISDIR(found.mode)
        times = (found.time_ns or self._changed_ns,) * 3
        mode = found.mode | 0o055 if not place.path else found.mode  # everybody may enter secrets/
        ino = ino or self._inodes.number(place)
        (self.directories.add if is_directory else self.directories.discard)(ino)
        return Attr(
            ino,
            mode,
            2 if is_directory else 1,
            place.uid,
            place.gid,
            0,
            found.size,
            -(-found.size // 512),
            *times,
        )

    # --- barriers: this tree is its own `ReadGate` ---

    async def before_read(self, ino: int) -> None:
        await self.before_lookup(ino, b"")

    before_listing = before_read

    async def before_lookup(self, parent: int, name: bytes) -> None:
        await scopes.barrier(self.core.store, partial(self._scope, parent, name))

    async def before_entries(self, parent: int, names: Collection[bytes]) -> None:
        """Waits for nothing: a listing has waited for all rows."""

    def _scope(self, ino: int, name: bytes) -> scopes.Scope:
        """Only keys/ shows other rows than those of the secrets, and the root lists it."""
        place = self._inodes.items().get(ino)
        top = place and (place.path.partition("/")[0] or as_text(name))
        return scopes.SECRETS if top and top != KEYS.path else None

    # --- looking ---

    def _cached(self, key: tuple[object, ...]) -> Attr | None:
        return self._attrs.get(key) if self.core.seal.is_open else None

    def _keep(
        self, key: tuple[object, ...], revision: int, place: UserPath, found: ViewStat, ino: int = 0
    ) -> Attr:
        """Returns the attributes for what was found since `revision`, and caches them if they last."""
        attr = self._attr(place, found, ino)
        if found.lasts and self._client is None:  # a client's token can be replaced without a commit
            self._attrs.keep(key, attr, revision)
            self._attrs.keep((key[0], attr.ino), attr, revision)
        return attr

    async def lookup_by(self, parent: int, name: bytes, caller: Caller | None) -> Attr:
        user = caller or self._inodes.item(parent)
        if attr := self._cached(key := (self.core.period(), parent, name, user.uid, user.gid)):
            return attr
        place, revision = self._child(parent, name, caller), self.core.store.revision
        try:
            return self._keep(key, revision, place, await self._find(place, _pid(caller)))
        except errors.Sealed:
            if parent != ROOT_INO or self._inodes.known(place) is None:
                raise
            # After an error the kernel would drop the name, which ends getcwd(2) and detaches the mounts
            # below it. It gets the error from GETATTR instead, which precedes each use of a directory.
            return self._attr(place, ViewStat(stat.S_IFDIR))

    def quick_attr(self, ino: int, name: bytes, caller: Caller) -> Attr | None:
        period = self.core.period()
        return self._cached((period, ino, name, caller.uid, caller.gid) if name else (period, ino))

    def quick_ns(self) -> int:
        return self.core.period_left_ns()

    def timeouts_of(self, ino: int) -> tuple[float, float] | None:
        return None if self.core.seal.is_open else (0.0, 0.0)

    async def lookup(self, parent: int, name: bytes) -> Attr:
        return await self.lookup_by(parent, name, None)

    async def lookup_all(self, ino: int, names: Sequence[bytes]) -> list[Attr | None]:
        """Looks up many names in one directory, resolving the view and the user's policies only once."""
        above = self._inodes.item(ino)
        if not above.path or self._is_above_mounts(above.path) or self._has_only_fields(above.path):
            return await super().lookup_all(ino, names)
        period, revision = self.core.period(), self.core.store.revision
        area, who, below = await self._at(above)
        places = [self._child(ino, name, None) for name in names]  # first: it refuses invalid names
        await area.prepare(below, [_below("", name) for name in names])
        found: list[Attr | None] = []
        for name, place in zip(names, places, strict=True):
            try:
                if isinstance(area, KvSecretsView) and await area.is_left_over(_below(below, name)):
                    raise errors.NotFound(name)
                if not (attr := self._cached(key := (period, ino, name, place.uid, place.gid))):
                    attr = self._keep(key, revision, place, await area.find(who, _below(below, name)))
                found.append(attr)
            except (errors.NotFound, errors.NameTooLong):
                found.append(None)
        return found

    async def getattr(self, ino: int) -> Attr:
        if attr := self._cached(key := (self.core.period(), ino)):
            return attr
        place, revision = self._inodes.item(ino), self.core.store.revision
        found = await self._find(place)
        if ino in self.directories and not stat.S_ISDIR(found.mode):
            found = directory(listed=False)  # until its next LOOKUP: `rm -r` has yet to remove its %value
        return self._keep(key, revision, place, found, ino)

    async def prepare_listing(self, ino: int) -> None:
        place = self._inodes.item(ino)
        if self.core.seal.is_open:
            await self.core.opened().mounts.table()
        if place.path and not self._is_above_mounts(place.path):
            area, who, below = await self._at(place)
            self._listings[ino] = await area.names(who, below)

    def list_names(self, ino: int, behind: Any, limit: int) -> tuple[Sequence[bytes], Any]:
        path = self._inodes.item(ino).path
        if not path or self._is_above_mounts(path):
            start = f"{path}/" if path else ""
            names = {name[len(start) :].split("/")[0] for name in self._mounts() if name.startswith(start)}
            return [name.encode() for name in sorted(names | ({SYSTEM} if not path else set()))], None
        if ino not in self._listings:  # `Directories.names_held` prepares none; the kernel keeps no name here
            raise errors.Stale(f"no listing of {path} was begun")
        # A client prepares each page.
        pager = self._listings.pop(ino) if self._client else self._listings[ino]
        shown, behind = pager(behind or "", limit)
        return [as_bytes(name) for name in shown], behind

    def parent_of(self, ino: int) -> int:
        place = self._inodes.item(ino)
        return self._inodes.number(place._replace(path=place.path.rpartition("/")[0]))

    async def statfs(self) -> Usage:
        return self._usage()

    # --- for the users who reach another one's inode ---

    def is_guest(self, ino: int, caller: Caller) -> bool:
        return ino != ROOT_INO and self._inodes.item(ino)[1:] != (caller.uid, caller.gid)

    async def for_guest(self, attr: Attr, caller: Caller, *, is_audited: bool) -> Attr | None:
        place = self._inodes.item(attr.ino)._replace(uid=caller.uid, gid=caller.gid)
        try:
            found = await self._find(place, caller.pid if is_audited else _WATCHER)
        except (errors.NotFound, errors.AccessDenied):
            return None
        if stat.S_IFMT(found.mode) != stat.S_IFMT(attr.mode):
            return None
        size = max(attr.size, found.size)  # one of the two may not know it
        # Whoever may read a directory can watch it, and would get the names that its owner uses.
        mode = found.mode & ~stat.S_IRUSR if found.is_way else found.mode
        return attr._replace(mode=mode, uid=place.uid, gid=place.gid, size=size, blocks=-(-size // 512))

    def own_inode(self, ino: int, uid: int, gid: int) -> int:
        return self._inodes.number(self._inodes.item(ino)._replace(uid=uid, gid=gid))

    # --- for inotify ---

    async def find_unaudited(self, ino: int, path: str) -> ViewStat:
        """Returns what the user of an inode sees at a path."""
        return await self._find(self._inodes.item(ino)._replace(path=path), _WATCHER)

    async def list_unaudited(self, ino: int) -> areas.NamePager:
        place = self._inodes.item(ino)
        await self.core.opened().mounts.table()
        if not place.path or self._is_above_mounts(place.path):
            return areas.fixed_names(map(as_text, self.list_names(ino, None, 0)[0]))
        area, who, below = await self._at(place, _WATCHER)
        return await area.names(who, below)

    # --- open files ---

    async def open(self, ino: int, flags: int, caller: Caller) -> OpenFile:
        # Use the opener's ids, not those of the lookup: root may have come through another user's inode.
        place = self._inodes.item(ino)._replace(uid=caller.uid, gid=caller.gid)
        period, revision = self.core.period(), self.core.store.revision
        area, who, below = await self._at(place, caller.pid)
        if flags & (os.O_ACCMODE | os.O_TRUNC) == os.O_TRUNC:  # no write can follow
            await area.truncate(who, below, 0)
        file = await area.open(who, below, flags)
        opened = await self._opened(file, area, place, caller)
        await self._refuse_second_connection(file, place.path)
        if isinstance(file, VersionFile) and file.repetition and not self._client and self.core.seal.is_open:
            self._reads.keep((period, *place), (file.repetition, opened.describe().digest), revision)
        return opened

    def quick_reader(self, ino: int, flags: int, caller: Caller) -> QuickReader | None:
        core, uid, gid, pid = self.core, caller.uid, caller.gid, caller.pid
        known = self._reads.get((core.period(), self._inodes.item(ino).path, uid, gid))
        if known is None or not core.seal.is_open:
            return None
        (access, decrypt), digest = known
        content, record = decrypt(), ReaderRecord(uid, gid, pid, access.version, digest)
        access = access._replace(uid=uid, gid=gid, pid=pid, revision=core.store.revision)
        return QuickReader(
            partial(Reader, content, record), record, content, audit=partial(self._audit, access)
        )

    def _audit(self, access: AuditRecord) -> None:
        self.core.audit.check_room()
        self.core.audit.write(access)

    async def _opened(self, file: OpenFile, area: EngineView, place: UserPath, caller: Caller) -> OpenFile:
        if not isinstance(file, FrozenFile):
            return self._attached(file, place, caller.pid)
        if area is self._system:
            return Reader(file.content, file.content)
        version = file.version if isinstance(file, VersionFile) else 0
        digest = await self._digest(place, file.content)
        return Reader(file.content, ReaderRecord(caller.uid, caller.gid, caller.pid, version, digest))

    async def _refuse_second_connection(self, file: OpenFile, path: str) -> None:
        """Releases a file of SQLite's WAL mode and raises NotSupported if another connection has it, since
        they would not share its content. Even a reader would replace the pages that the writer has mapped.
        """
        if not (self._locks and as_bytes(path).endswith(WAL_SUFFIXES)):
            return
        database = as_text(database_of(as_bytes(path)))
        is_second = self._writers_at(path)[:1] not in ([], [file])
        if self._locks.is_asked_for(database) and (is_second or self._locks.is_held_elsewhere(database)):
            if isinstance(file, SecretWriter):
                file.discard()
            await file.release()
            raise errors.NotSupported("SQLite's WAL mode in secrets/ allows one connection: use another mode")

    def _attached(self, file: OpenFile, place: UserPath, pid: int = 0) -> OpenFile:
        if isinstance(file, RequestFile):
            file.opener = place, pid
        if not isinstance(file, SecretWriter):
            return file

        async def opener() -> tuple[WrittenView, Authorizer]:
            area, who, _ = await self._at(place, file.writing.pid)
            if not isinstance(area, WrittenView):
                raise errors.NotFound("another engine is mounted at the path of this open file now")
            return area, who

        return file.attach(place, opener)

    async def _digest(self, place: UserPath, content: bytes) -> bytes:
        return await self.core.opened().path_hashes.digest(place.path, content)

    async def create(
        self, parent: int, name: bytes, mode: int, flags: int, caller: Caller
    ) -> tuple[Attr, OpenFile]:
        place = self._child(parent, name, caller)
        area, who, below = await self._at(place, caller.pid)
        file = await self._opened(await area.create(who, below, flags | os.O_CREAT), area, place, caller)
        await self._refuse_second_connection(file, place.path)
        found = await area.find(who, below)
        if isinstance(file, SecretWriter) and not flags & os.O_ACCMODE:  # flock(1); no write can follow
            with suppress(errors.AccessDenied, errors.InvalidArgument):  # a lock needs no stored secret
                await file.release()
            file = await self._opened(FrozenFile(b""), area, place, caller)
        return self._attr(place, found), file  # last, or the inode could be forgotten meanwhile

    async def restore_draft(self, ino: int, copy: DraftCopy, *, is_removed: bool = False) -> OpenFile:
        """Opens a secret with a client's draft. It needs the rights of `create`, and reads no value."""
        place = self._inodes.item(ino)
        area, who, below = await self._at(place)
        if not isinstance(area, KvSecretsView):
            raise errors.AccessDenied(place.path)
        file = await area.create(who, below, os.O_TRUNC)
        assert isinstance(file, SecretWriter)
        file.restore(copy)
        if is_removed:
            file.lose_name()
        return self._attached(file, place)

    async def reserve_again(self, file: SecretWriter) -> None:
        """Goes on with the O_EXCL of a restored draft, once that has its handle. Raises LockLost."""
        area, _ = await self._area(file.writing.mount)
        if isinstance(area, KvSecretsView) and file.writing.is_new:
            await area.reserve_again(file)

    def set_client_id(self, number: int, tag: int) -> None:
        if (reservations := self._writers.reservations) is not None:
            reservations.client_id, reservations.tag = number, tag

    async def setattr(self, ino: int, wanted: SetAttr, caller: Caller) -> Attr:
        """Policies say who may read a secret. So a writer's mode, owner and times are accepted and ignored:
        programs that copy them would otherwise fail, and some would remove their target.
        """
        place = self._inodes.item(ino)
        attr = self._attr(place, await self._find(place), ino)
        is_given = wanted.uid not in (None, attr.uid, caller.uid) or wanted.gid not in (
            None,
            attr.gid,
            caller.gid,
        )
        changes_readers = wanted.mode is not None and (
            wanted.mode & 0o077 or attr.mode & ~wanted.mode & 0o400
        )
        if (is_given or changes_readers) and not attr.mode & stat.S_IWUSR:
            raise errors.NotPermitted("policies say who may read a secret, not its mode or owner")
        if wanted.size is not None:
            asked = place._replace(uid=caller.uid, gid=caller.gid)
            area, who, below = await self._at(asked, caller.pid)
            await area.truncate(who, below, wanted.size)
            return await self.getattr(ino)
        if wanted.mtime_ns is not None and stat.S_ISDIR(attr.mode) and place.path:
            with suppress(errors.NotFound):  # it is above the mounts
                area, who, below = await self._at(place._replace(uid=caller.uid, gid=caller.gid), caller.pid)
                await area.touch(who, below)
        return attr  # its times are those of its newest version

    # --- names ---

    async def mkdir(self, parent: int, name: bytes, mode: int, caller: Caller) -> Attr:
        place = self._child(parent, name, caller)
        area, who, below = await self._at(place, caller.pid)
        await area.make_directory(who, below)
        self._attrs.clear()  # it may need no commit, and hide a secret of that name
        return await self.lookup_by(parent, name, caller)

    async def show_directory(self, parent: int, name: bytes, caller: Caller) -> Attr:
        """Makes a directory in a client's tree, and stores nothing."""
        area, who, below = await self._at(self._child(parent, name, caller), caller.pid)
        await area.show_directory(who, below)
        return await self.lookup_by(parent, name, caller)

    async def unlink_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        area, who, below = await self._at(self._child(parent, name, caller), _pid(caller))
        await area.remove(who, below)

    async def rmdir_by(self, parent: int, name: bytes, caller: Caller | None) -> None:
        area, who, below = await self._at(self._child(parent, name, caller), _pid(caller))
        await area.remove_directory(who, below)
        self._attrs.clear()  # it may need no commit

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int,
        caller: Caller | None = None,
    ) -> None:
        old, new = self._child(parent, name, caller), self._child(new_parent, new_name, caller)
        area, who, below = await self._at(old, _pid(caller))
        target, new_below = await self._area(new.path)
        if target is not area:
            raise errors.CrossTree("a rename cannot cross mounts of engines")
        if not isinstance(area, KvSecretsView | PlainKeysView):
            return await area.rename(who, below, new_below, flags)
        _, _, path = await self._value_at(old.path)
        _, name_after, new_path = await self._value_at(new.path)
        locks = self._locks if path != new_path else None
        number = None if isinstance(area, PlainKeysView) else await self._lock_number(new_path)
        check, done = partial(area.check_write, who, name_after), self._writers.new_event()
        async with locks.moving(path, new_path, number, check, done) if locks else nullcontext():
            retry = Retry()
            while retry.attempt():
                with suppress(errors.Conflict):  # another host has changed the source
                    await area.rename(who, below, new_below, flags)
                    break
            if locks is not None and (locks.is_asked_for(path) or self._writers_at(new_path)):
                self._move(old.path, new.path, {one.writing.uid for one in self._writers_at(path)})

    def _writers_at(self, path: str) -> list[SecretWriter]:
        return [one for one in self._writers if f"{one.writing.mount}/{one.writing.name}" == path]

    def _move(self, path: str, new_path: str, staying: Collection[int | None]) -> None:
        """Moves the inodes of a renamed file, except those of users who still write to its former name."""
        for ino, place in [one for one in self._inodes.items().items() if one[1].path == path]:
            if self._report_move is not None and place.uid not in staying:
                self._inodes.move(ino, place._replace(path=new_path))
                self._report_move(ino)
        self._attrs.clear()

    async def link_by(self, ino: int, parent: int, name: bytes, caller: Caller | None) -> Attr:
        new = self._child(parent, name, caller)
        area, who, below = await self._at(new._replace(path=self._inodes.item(ino).path), _pid(caller))
        target, _, new_below = await self._at(new, _pid(caller))
        if target is not area:
            raise errors.CrossTree("a link cannot cross mounts of engines")
        retry = Retry()
        while retry.attempt():
            with suppress(errors.Conflict):
                await area.link(who, below, new_below)
                break
        with suppress(errors.NotFound):  # its user may only create it, or it is gone already
            return await self.lookup_by(parent, name, caller)
        return self._attr(new, ViewStat(stat.S_IFREG))

    # --- locks ---

    def _lock_table(self) -> SecretLocks:
        if self._locks is None:
            raise errors.NoLocks("this mount has no locks")
        return self._locks

    async def _value_at(self, path: str) -> tuple[EngineView, str, str]:
        """Returns the view of the value that a file shows, its name there, and its path below secrets/."""
        area, below = await self._area(path)
        name = await area.value_name(below)
        return area, name, path.removesuffix(below) + name

    async def _lock_number(self, path: str) -> int:
        return number_of(await self.core.opened().path_hashes.digest("\0locks", as_bytes(path)))

    async def _locked_file(self, ino: int, handle: int) -> LockedFile:
        """Returns what a lock through an open file is on, once no rename concerns that. A new key is stored
        first, to get its number.
        """
        locks = self._lock_table()
        while True:
            area, name, path = await self._value_at((place := self._inodes.item(ino)).path)
            if isinstance(area, PlainKeysView):
                for writer in self._writers.at(area.mount, name):
                    if writer.handle == handle and area.keys.get(name) is None:
                        await writer.commit()
            number = (
                locks.key_number(path) if isinstance(area, PlainKeysView) else await self._lock_number(path)
            )
            if path in locks.renames:
                await locks.renames[path].wait()
            elif place is self._inodes.item(ino):
                if number is None:
                    raise errors.NoLocks("this key was removed")
                return LockedFile(ino, path, number)

    async def lock(self, ino: int, wanted: Lock, *, waits: bool) -> None:
        await self._lock_table().lock(wanted, partial(self._locked_file, ino, wanted.handle), waits=waits)

    async def unlock(self, ino: int, owner: Lock) -> None:
        await self._lock_table().unlock(ino, owner)

    async def test_lock(self, ino: int, wanted: Lock) -> Lock | None:
        return await self._lock_table().manager.test_lock(await self.lock_number(ino), wanted)

    def may_have_locks(self, ino: int) -> bool:
        return self._locks is not None and self._locks.may_have(ino)

    def has_lost_locks(self, ino: int) -> bool:
        return self._locks is not None and self._locks.has_lost_locks(ino)

    def release_locks(self, ino: int, *, owner: int = 0, handle: int = 0) -> Signal | None:
        reservations = self._writers.reservations
        if (
            reservations
            and handle in reservations.held
            and all(one.handle != handle for one in self._writers)
        ):
            reservations.released(handle)
        return self._locks.release(ino, owner, handle) if self._locks else None

    async def renew(self, ino: int, file: OpenFile) -> None:
        """The file keeps its value if there is no other one that its user may read."""
        place = self._inodes.item(ino)
        with suppress(errors.NotFound, errors.AccessDenied):
            if isinstance(file, SecretWriter):
                area, below = await self._area(place.path)
                await file.renew(await area.value_name(below))
            elif isinstance(file, Reader | InheritedReader) and (record := file.record):
                place = place._replace(uid=record.uid, gid=record.gid)
                area, who, below = await self._at(place, record.pid)
                if isinstance(new := await area.open(who, below, os.O_RDONLY), FrozenFile):
                    version = new.version if isinstance(new, VersionFile) else 0
                    digest = await self._digest(place, new.content)
                    file.go_on(record._replace(version=version, digest=digest), new.content)

    async def open_for_locks(self, ino: int, flags: int) -> OpenFile:
        """Stands for a file that a client has opened elsewhere. It has no value until `renew`."""
        place = self._inodes.item(ino)
        area, who, below = await self._at(place)
        if flags & os.O_ACCMODE and isinstance(area, WrittenView):
            area.check_write(who, await area.value_name(below))
        elif not (await area.find(who, below)).mode & stat.S_IRUSR:
            raise errors.AccessDenied(place.path)
        return InheritedReader(ReaderRecord(place.uid, place.gid, 0, 0, b""), _read_nothing)

    async def lock_number(self, ino: int) -> int:
        """Returns the number by which the lock manager knows a file."""
        return (await self._locked_file(ino, 0)).number

    async def reclaim_locks(self, ino: int, handle: int) -> None:
        """Records that a client's open file gets its locks back."""
        self._lock_table().reclaim(handle, await self._locked_file(ino, handle))

    # --- takeover ---

    def describe(self, ino: int) -> UserPath | None:
        with suppress(errors.Stale):  # it was forgotten while its directory was listed
            return self._inodes.item(ino)
        return None

    def adopt(self, described: Mapping[int, Any], last_ino: int) -> None:
        self._inodes.adopt({ino: UserPath(*place) for ino, place in described.items()}, last_ino)

    def reopen(self, ino: int, description: Any) -> OpenFile:
        place = self._inodes.item(ino)
        if isinstance(description, dict) and "request" in description:
            return adopt_request(description, partial(self._open_again, *description["opener"]))
        if isinstance(description, dict):
            return self._attached(
                SecretWriter.adopt(self._writers, description), UserPath(*description["place"])
            )
        if description == DRAFT:  # if only its RELEASE is left, no process gets the error
            log.warning("secrets: what an open file has not stored yet is lost: uid=%d", place.uid)
            raise errors.Lost("a draft was in the memory of the previous daemon")
        if isinstance(description, bytes):
            return Reader(description, description)
        fields, kept = description if isinstance(description[0], tuple) else (description, None)
        record = ReaderRecord(*fields)
        place = place._replace(uid=record.uid, gid=record.gid)
        return InheritedReader(record, partial(self._read_again, place, record), kept)

    async def _open_again(self, place: Sequence[Any], pid: int) -> OpenFile:
        area, who, below = await self._at(UserPath(*place), pid)
        return await area.open(who, below, os.O_RDWR)

    async def _read_again(self, place: UserPath, record: ReaderRecord) -> tuple[bytes, bytes]:
        area, who, below = await self._at(place, record.pid)
        content = await area.read_again(who, below, record.version)
        return content, await self._digest(place, content)

    # --- life ---

    def forgotten(self, ino: int) -> None:
        self._inodes.forget(ino)
        self._attrs.clear()
        self._listings.pop(ino, None)
        self.directories.discard(ino)

    def replaced(self) -> None:
        clear_revision_caches()

    def invalidations(self, event: Event) -> Iterable[Invalidation]:
        """Advances the directories' times, which makes the kernel drop its cached listings. Nothing else
        needs invalidation.
        """
        self._changed_ns = self.core.clock.time_ns()
        return ()


async def _read_nothing() -> tuple[bytes, bytes]:
    raise errors.Lost("this open secret was in the memory of another daemon")


def _pid(caller: Caller | None) -> int:
    return caller.pid if caller is not None else 0


def _below(path: str, name: bytes) -> str:
    return f"{path}/{as_text(name)}" if path else as_text(name)


def _require_utf8(name: bytes) -> None:
    try:
        name.decode()
    except UnicodeDecodeError:
        raise errors.InvalidArgument(f"the name of a secret is UTF-8: {name!r}") from None
