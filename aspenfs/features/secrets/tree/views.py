"""Finds the engine that a path below secrets/ belongs to, and the rights of whoever asks.

For `.env/team/kv/app`, `Views.at` returns the view of environment files for the engine at team/kv, the user's
`Authorizer`, and the name `app`. In a client's tree, every caller has the client's token.
"""

import stat
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.policies.policy import Acl
from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsResponse
from aspenfs.features.access.core.revision_cache import RevisionCache
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials, anonymous_identity
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.access.core.tokens.token_rows import UNKNOWN_TOKEN
from aspenfs.features.secrets.core.kv.mount_options import kind_of
from aspenfs.features.secrets.tree import engine_view as areas
from aspenfs.features.secrets.tree.empty_directories import EmptyDirectories
from aspenfs.features.secrets.tree.engine_view import EngineView, ViewStat, directory
from aspenfs.features.secrets.tree.engines.kv import KvSecretsView
from aspenfs.features.secrets.tree.engines.system import SystemView
from aspenfs.features.secrets.tree.locks import SecretLocks
from aspenfs.features.secrets.tree.writers import (
    OpenWriters,
)
from aspenfs.state_machine.retry import Retry
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.tree import Caller

SYSTEM: Final = "sys"
WATCHER: Final = -1  # in place of a pid: no process asks, so a refusal is not audited
_NO_RIGHTS: Final = Acl([])
ViewFactory = Callable[[areas.ViewContext], EngineView]
# Takes a client's token that is no longer valid, and returns whether a login has replaced it in time.
LoginWait = Callable[[str | None], Awaitable[bool]]


class UserPath(NamedTuple):
    """A path below secrets/ ("" for the root), with the uid and gid of the process that sees it.

    Each has an inode of its own. So the kernel checks permissions against mode bits computed for that user,
    and two users who stat one secret at once never see each other's attributes.
    """

    path: str
    uid: int
    gid: int


def pid_of(caller: Caller | None) -> int:
    return caller.pid if caller is not None else 0


class Views:
    """Resolves the paths of one tree to views, and keeps the view of each mount.

    `makes` holds the view factories by group and type of mount. A *group* is a directory such as .env or
    .versions that shows the mounts in another way, or "" for secrets/ itself. The type of KV version 1 is
    `kv-v1`.
    """

    def __init__(
        self,
        core: AccessCore,
        makes: Mapping[tuple[str, str], ViewFactory],
        table: Tables,
        client: CallerCredentials | None,
        writers: OpenWriters,
        locks: SecretLocks | None,
    ) -> None:
        self.core = core
        self.makes = makes
        self.client = client
        self._table = table
        self._writers = writers
        self._locks = locks
        self.system = SystemView(core)
        self._wait_for_login: LoginWait | None = None
        self._field_prefixes: tuple[str, ...] = ()
        self._groups = {group for group, _ in makes if group}
        # The views, by group and by the storage, path and type of their mount, until the node is sealed.
        self._areas: dict[tuple[str, ...], EngineView] = {}
        self._storages: dict[EngineView, EngineStorage] = {}  # of the same views
        self._routes: RevisionCache[str, tuple[EngineView, str]] = RevisionCache(core.rules)

    def limit_to_fields(self, paths: Iterable[str]) -> None:
        """Hides the secrets at and below these paths NAME.d, which may show only the fields of NAME."""
        self._field_prefixes = tuple(f"{path}/" for path in paths)

    def has_only_fields(self, path: str) -> bool:
        return f"{path}/".startswith(self._field_prefixes)

    def set_client(self, client: CallerCredentials) -> None:
        """Replaces the token or address of a client's tree, also for its open files."""
        self.client = client

    def set_login_wait(self, wait: LoginWait | None) -> None:
        self._wait_for_login = wait

    async def _as_client[Result](self, action: Callable[[CallerCredentials], Awaitable[Result]]) -> Result:
        """Runs `action` with the client's token, and again with the next one if that was spent or had ended.

        One call can need several uses of a token, so the client could not simply repeat it.
        """
        retry = Retry(UNKNOWN_TOKEN, error=errors.AccessDenied)
        while retry.attempt():
            client = self.client
            assert client is not None
            try:
                return await action(client)
            except errors.AccessDenied as error:
                wait = self._wait_for_login
                if error.reason != Reason.UNKNOWN_TOKEN or wait is None or not await wait(client.token):
                    raise

    async def _request_as_client(self, operation: SecretsOperation, path: str, data: JSON) -> SecretsResponse:
        return await self._as_client(
            lambda credentials: self.core.request(credentials, operation, path, data, barrier=False)
        )

    async def at(self, place: UserPath, pid: int = 0) -> tuple[EngineView, Authorizer, str]:
        """Returns the view for a path, the user's `Authorizer`, and the path relative to the view."""
        view, below = await self.view_of(place.path)
        is_limited = self.has_only_fields(place.path)
        if is_limited and not (isinstance(view, KvSecretsView) and await view.is_field(below)):
            raise errors.NotFound(place.path)
        caller = self.client or CallerCredentials(uid=place.uid, gid=place.gid, pid=max(pid, 0))
        if view is self.system:
            return view, Authorizer(anonymous_identity(caller), _NO_RIGHTS), below
        if self.client and pid != WATCHER:
            authorizer = await self._as_client(self.core.authorizer)
            return view, authorizer.through(self._request_as_client), below
        authorizer = await self.core.authorizer(caller)
        if pid == WATCHER:  # the same rights, but without an audit of refusals
            authorizer = Authorizer(authorizer.identity, authorizer.subject.acl, send=authorizer.request)
        return view, authorizer, below

    async def view_of(self, path: str) -> tuple[EngineView, str]:
        """Returns the view for a path, and the path relative to it.

        Raises Sealed, or NotFound if no mount contains it.
        """
        if path.split("/", 1)[0] == SYSTEM:
            return self.system, path[len(SYSTEM) + 1 :]
        if not self.core.seal.is_open:
            self._routes.clear()
            self._areas.clear()  # with engines that may have keys
            self._storages.clear()
            raise errors.Sealed
        known = self._routes.get(path)
        revision = self.core.store.revision
        if known is not None:
            return known
        opened = self.core.opened()
        await opened.mounts.table()  # `_is_taken` needs it loaded
        group, _, rest = path.partition("/")
        if group not in self._groups or self._is_taken(group):
            group = ""
            rest = path
        located = await opened.mounts.find(rest)
        if located is None:
            raise errors.NotFound(path)
        mount, below = located
        kind = kind_of(mount)
        if (group, kind) not in self.makes:
            raise errors.NotFound(path)
        key = group, mount.storage, mount.path, kind  # sys/remount and tuning change the last two
        view = self._areas.get(key)
        if view is None:
            context = areas.ViewContext(
                mount.path,
                opened.mounts.engine(mount),
                opened.storage(bytes.fromhex(mount.storage)),
                self.core.clock,
                EmptyDirectories(
                    self._table(f"secrets directories {mount.storage}"),
                    self._table(f"secrets removed directories {mount.storage}"),
                    is_client=self.client is not None,
                ),
                self._writers,
                self.core,
            )
            if self._locks is not None:
                context = context._replace(fence=self._locks.fence, moving_number=self._locks.moving_number)
            view = self.makes[group, kind](context)
            self._areas[key] = view
            self._storages[view] = context.storage
        return self._routes.keep(path, (view, below), revision)

    def _is_taken(self, group: str) -> bool:
        """Whether a group is .env, and an engine is mounted at or below that name.

        The engine then keeps the name, as in release 0.3.0. A client still gets environment files there,
        since its export does not include that engine.
        """
        known = () if self.client else self.core.opened().mounts.known
        return group == ".env" and any(mount.path.partition("/")[0] == group for mount in known)

    def is_above_mounts(self, path: str) -> bool:
        """Whether `path` is a parent directory of a mount, such as secrets/team for the mount team/kv."""
        return any(name.startswith(f"{path}/") for name in self.mounts())

    def mounts(self) -> Sequence[str]:
        """Returns the path below secrets/ of each view, such as secret and .env/secret."""
        if not self.core.seal.is_open:
            return ()
        known = self.core.opened().mounts.known
        paths = []
        for group, kind in self.makes:
            if not self._is_taken(group):
                top = f"{group}/" if group else ""
                paths += [top + mount.path for mount in known if kind_of(mount) == kind]
        return paths

    async def find(self, place: UserPath, pid: int = 0) -> ViewStat:
        if not place.path:
            return self._above_mounts()._replace(is_cacheable=True)
        try:
            view, authorizer, below = await self.at(place, pid)
        except errors.NotFound:
            if self.is_above_mounts(place.path) and not self.has_only_fields(place.path):
                return self._above_mounts()
            raise
        return await self.find_in(view, authorizer, below)

    def _above_mounts(self) -> ViewStat:
        """Returns the attributes of a directory whose names come from the table of mounts."""
        version = self.core.opened().mounts.revision if self.core.seal.is_open else -1
        return directory(listed=True)._replace(version=version)

    async def find_in(self, view: EngineView, authorizer: Authorizer, path: str) -> ViewStat:
        """Calls `EngineView.find`. A listed directory without a stored time follows its engine's rows."""
        found = await view.find(authorizer, path)
        is_listed = stat.S_ISDIR(found.mode) and found.mode & stat.S_IRUSR and not found.is_way
        if is_listed and not found.time_ns and view in self._storages:
            return found._replace(version=found.version + self._storages[view].revision)
        return found

    async def value_at(self, path: str) -> tuple[EngineView, str, str]:
        """Returns the view of the value that a file shows, its name there, and its path below secrets/."""
        view, below = await self.view_of(path)
        name = await view.value_name(below)
        return view, name, path.removesuffix(below) + name
