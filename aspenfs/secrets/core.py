"""Core: takes each request from whichever face, finds out who asks, asks the policies, and has it answered.

    files, `aspen secrets`, HTTP ──► Core.request ──► identity ──► policy ──► engine ──► audit ──► answer

Belongs here: the way of a request. Not here: the engines and what they share (`opened.py`), the routes of
sys/ and auth/ (`routes.py`), their answers (`system.py`, `auth/`), keys (`seal.py`).
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.kv.store import Store
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets import routes
from aspenfs.secrets.audit import Access, Audit, Entry, NoAudit, unrecorded
from aspenfs.secrets.auth.policy import Acl
from aspenfs.secrets.members import Members
from aspenfs.secrets.opened import Opened
from aspenfs.secrets.request import JSON, NO_DATA, Identity, Operation, Request, Response
from aspenfs.secrets.seal import Keys, Seal
from aspenfs.secrets.system import System
from aspenfs.secrets.system_status import ALONE, Node, Status
from aspenfs.secrets.target import Target
from aspenfs.secrets.until_change import UntilChange
from aspenfs.secrets.work import Work, at_once

_SEALED: Final = {route.path: route for route in routes.SEALED}


class Credentials(NamedTuple):
    """A token, or the ids that the kernel reports for a local process."""

    token: str | None = None
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    remote: str = ""


class Core:
    """`host`: the name of this node, for rules that count on some hosts only. `owner`: the uid that runs it,
    which counts as root's."""

    def __init__(
        self,
        store: Store,
        keys: Keys,
        clock: Clock,
        entropy: Entropy,
        host: Callable[[], str] = str,
        members: Callable[[Seal], Members | None] = lambda _: None,
        work: Work = at_once,
        owner: int = 0,
        audit: Audit | None = None,
        node: Node = ALONE,
    ) -> None:
        self.store, self.clock, self.entropy, self.host, self.work = store, clock, entropy, host, work
        self.owner, self.audit = owner, audit or NoAudit()
        self.seal = Seal(store, keys, clock, entropy)
        self.members = members(self.seal)
        self.status = Status(self.seal, clock, node)
        self._askers: UntilChange[Credentials, Asker] = UntilChange(store)
        self._opened: tuple[bytes, Opened] | None = None

    def opened(self) -> Opened:
        """The parts that need the keys. Sealed."""
        if not self.seal.keys.term:  # init needs them before the node counts as open
            raise self.seal.refusal()
        realm = self.seal.needed().realm
        if self._opened is None or self._opened[0] != realm:
            opened = Opened(self.store, self.seal, self.clock, self.entropy, self.work, realm, self._system())
            self._opened = realm, opened
        return self._opened[1]

    def _system(self) -> System:
        return System(
            self.store,
            self.seal,
            self.status,
            self.entropy,
            self.audit,
            self.members,
            self.opened,
            self.close,
        )

    async def close(self) -> None:
        """Seals this node, and drops all that engines have parsed, private keys too."""
        self._opened = None
        await self.seal.seal()

    async def request(
        self,
        caller: Credentials,
        operation: Operation,
        path: str,
        data: JSON,
        *,
        wrap_ttl_s: int = 0,
        barrier: bool = True,
    ) -> Response:
        """`path` is the whole one: "secret/data/app". `barrier` False: the caller has just waited for the
        store to be current. Errors as in `request.py`."""
        path = clean(path)
        if path not in _SEALED:
            if barrier:
                await self.store.barrier()  # a token that was revoked on another node before this call is
            await self.seal.prepare()
            shown = (await self.opened().path_hashes.load())(path)
        elif operation is Operation.READ:
            return await self._answer_sealed(caller, operation, path, data, wrap_ttl_s)
        else:
            shown = path
        with self._entry(caller, operation, shown) as entry:
            if path in _SEALED:
                response = await self._answer_sealed(caller, operation, path, data, wrap_ttl_s)
            else:
                response = await self._answer(entry, caller, operation, path, data, wrap_ttl_s)
            entry.answered(response)
            return response

    def _entry(self, who: Credentials | Identity, operation: Operation, shown: str) -> Entry:
        access = Access(operation, shown, uid=who.uid, gid=who.gid, pid=who.pid, remote=who.remote)
        return Entry(self.audit, lambda: self.store.revision, access)

    async def _answer_sealed(
        self, caller: Credentials, operation: Operation, path: str, data: JSON, wrap_ttl_s: int
    ) -> Response:
        is_root = caller.token is None and caller.uid in (0, self.owner)
        request = Request(operation, path.removeprefix("sys/"), data, anybody(caller))
        handler = partial(self._system().handle_sealed, is_host_root=is_root)
        return _unwrapped(await _SEALED[path].fields(operation).answer(request, handler), wrap_ttl_s)

    async def _answer(
        self,
        entry: Entry,
        caller: Credentials,
        operation: Operation,
        path: str,
        data: JSON,
        wrap_ttl_s: int,
    ) -> Response:
        opened = self.opened()
        target = Target(opened.mounts, await opened.mounts.find(path), path, operation)
        if target.is_open:
            identity = anybody(caller)
        else:
            identity = await self._identify(opened, caller, is_use=not target.is_preflight)
            entry.add(token=identity.token)
            if operation is Operation.UPDATE and await target.creates():
                operation = Operation.CREATE
            target.check(await opened.policies.acl(identity), operation, data, wrap_ttl_s)
        response = await target.handle(operation, data, identity)
        mount = target.mount.path
        if response.auth is not None and "client_token" not in response.auth:
            response = await opened.tokens.login(response, path)
        response = await opened.leases.begin(response, mount, path, identity)
        if not target.can_be_wrapped:
            return _unwrapped(response, wrap_ttl_s)
        covered = await opened.wrapping.cover(response, wrap_ttl_s, path)
        warnings = response.warnings if covered is response else [*response.warnings, *covered.warnings]
        return replace(covered, warnings=warnings, mount_type=target.mount_type)

    async def _identify(self, opened: Opened, caller: Credentials, *, is_use: bool = True) -> Identity:
        if caller.token is not None:
            return await opened.tokens.authenticate(caller.token, caller.remote, is_use=is_use)
        if caller.uid is None or caller.gid is None:
            raise errors.AccessDenied("permission denied: show a token")
        uid = 0 if caller.uid == self.owner else caller.uid
        return await opened.users.identify(uid, caller.gid, caller.pid, self.host())

    async def asker(self, caller: Credentials) -> "Asker":
        """Identifies a caller once for many paths; cached until the store changes. Sealed."""
        if not self.seal.is_open:
            self._askers.clear()
            raise self.seal.refusal()
        known, revision = self._askers.get(caller), self.store.revision
        if known is not None:
            return known
        await self.seal.prepare()
        opened = self.opened()
        identity, hashed = await self._identify(opened, caller), await opened.path_hashes.load()
        asker = Asker(
            identity,
            await opened.policies.acl(identity),
            lambda operation, path: self._entry(identity, operation, hashed(path)),
            partial(self.request, caller, barrier=False),  # the VFS has waited for the store
        )
        return self._askers.keep(caller, asker, revision)

    async def admit(self, caller: Credentials, path: str) -> "Asker":
        """`asker` for one request to another tree. Nothing is cached, for a token expires without any change
        of the store. The audit trail records the attempt as a read of `path`. Sealed, AccessDenied."""
        await self.seal.prepare()
        opened = self.opened()
        with self._entry(caller, Operation.READ, (await opened.path_hashes.load())(path)) as entry:
            identity = await self._identify(opened, caller)
            entry.add(token=identity.token)
            return Asker(identity, await opened.policies.acl(identity))


def _unwrapped(response: Response, wrap_ttl_s: int) -> Response:
    """An answer that cannot be wrapped, with a warning if the caller wanted that."""
    if not wrap_ttl_s:
        return response
    return replace(response, warnings=[*response.warnings, "answers of this path cannot be wrapped"])


def anybody(caller: Credentials) -> Identity:
    """The identity for paths that need no authentication: the token is not checked."""
    return Identity(name="anybody", uid=caller.uid, gid=caller.gid, pid=caller.pid, shown=caller.token or "",
                    remote=caller.remote)  # fmt: skip


async def _refuse(operation: Operation, path: str, data: JSON) -> Response:
    raise errors.AccessDenied(f"permission denied: {operation.value} on {path}")


class Asker:
    """An identified caller with its policies. Files use `request` for each access to a value. The checks of
    many paths are for what comes before: attributes, listings, and opening a file that has no content yet.
    `with record(operation, path)` writes an audit record of the enclosed work."""

    def __init__(
        self,
        identity: Identity,
        acl: Acl,
        entry: Callable[[Operation, str], Entry] = unrecorded,
        send: Callable[[Operation, str, JSON], Awaitable[Response]] = _refuse,
    ) -> None:
        self.identity, self._acl, self.record, self._send = identity, acl, entry, send

    async def request(self, operation: Operation, path: str, data: JSON = NO_DATA) -> Response:
        """`Core.request` for this caller, by the policies that it has now."""
        return await self._send(operation, path, data)

    def may(self, operation: Operation, path: str, data: JSON | None = None) -> bool:
        return self._acl.allows(operation, path, _as_known(operation, data))

    def may_reach(self, path: str) -> bool:
        """Whether anything at a path, or below it, is allowed."""
        return self._acl.reaches(path)

    def may_create_below(self, path: str) -> bool:
        return self._acl.creates_below(path)

    def hide(self, path: str) -> errors.NotFound:
        """The NotFound for a secret whose existence the caller may not learn; audited as AccessDenied."""
        with self.record(Operation.READ, path) as entry:
            entry.add(result=errors.AccessDenied.__name__)
        return errors.NotFound(path)

    async def check(self, operation: Operation, path: str) -> None:
        """Before something is done: AccessDenied. Either way the audit trail has it then."""
        with self.record(operation, path):
            self._acl.check(operation, path, _as_known(operation, None))

    def require(self, operation: Operation, path: str) -> None:
        """As `check`, but only a refusal is recorded."""
        if not self.may(operation, path):
            with self.record(operation, path):
                self._acl.check(operation, path, _as_known(operation, None))


def _as_known(operation: Operation, data: JSON | None) -> JSON | None:
    """The fields of a write are checked when they are known; other requests without fields have none."""
    return NO_DATA if data is None and operation not in (Operation.CREATE, Operation.UPDATE) else data


def clean(path: str) -> str:
    """Without '/' at the ends. InvalidArgument for a path that could be read in two ways."""
    path = path.strip("/")
    if "\0" in path or any(part in ("", ".", "..") for part in path.split("/")):
        raise errors.InvalidArgument(f"not a path: {path[:80]!r}")
    return path
