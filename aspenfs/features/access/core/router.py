"""Routes requests from all interfaces: authenticates the caller, checks policies, calls the engine, audits.

    files, CLI, HTTP ──► AccessCore.request ──► identity ──► policy ──► engine ──► audit ──► response

The engines are created in `unsealed.py`. The routes of sys/ and auth/ are listed in `routes.py` and handled
in `system/`, `logins/` and `tokens/`. The keys are managed in `seal/`.

Code that checks paths by itself gets an `Authorizer`, which is an authenticated caller with its policies:

    authorizer       for many paths of secrets/; cached, and it consumes no use of a token
    admit            for one request to another tree; `readmit` repeats it while that request runs
    admit_person     the same for somebody whom another program has authenticated, such as sshd
    permit           like `admit`, and it also checks a right; `permit_at_once` is its fast path
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import routes
from aspenfs.features.access.core.audit.acts import ActRecorder, Overflow, is_access_control
from aspenfs.features.access.core.audit.counts import RequestCounts
from aspenfs.features.access.core.audit.details import details_of, rights_in
from aspenfs.features.access.core.audit.records import Audit, AuditRecord, AuditScope, NoAudit, unrecorded
from aspenfs.features.access.core.decision import UNRESTRICTED, Decision, Subject, decide
from aspenfs.features.access.core.engine_types import EngineType
from aspenfs.features.access.core.executor import Executor, run_inline
from aspenfs.features.access.core.identity.guests import RepositoryRoles
from aspenfs.features.access.core.identity.people import CACHE_NS, People
from aspenfs.features.access.core.identity.unix.unix_ids import Account, Accounts, no_accounts
from aspenfs.features.access.core.identity.unix.unix_namesakes import UnixRoles
from aspenfs.features.access.core.local_subjects import LocalSubjects
from aspenfs.features.access.core.logins.challenge import VALIDATE
from aspenfs.features.access.core.logins.login_address import LoginAddress, as_visited
from aspenfs.features.access.core.logins.method import Fetch, no_fetch
from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.core.logins.userpass import repetition_due_s
from aspenfs.features.access.core.policies.denials import SOURCE_PATHS, Denials
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.policy_store import PresentPath
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    NO_DATA,
    NOBODY,
    CallerIdentity,
    ExactPath,
    Person,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.revision_cache import FollowedRows, RevisionCache, RowParts
from aspenfs.features.access.core.seal.cluster_unseal import ClusterUnseal
from aspenfs.features.access.core.seal.state import KeyHolderClient, Seal
from aspenfs.features.access.core.storage import ENTRIES, MOUNT_BYTES
from aspenfs.features.access.core.system.engine import SystemEngine
from aspenfs.features.access.core.system.status import ALONE, NodeDescription, SystemStatus
from aspenfs.features.access.core.target import RequestTarget
from aspenfs.features.access.core.tokens.tokens import check_enabled
from aspenfs.features.access.core.unsealed import UnsealedCore
from aspenfs.features.access.core.writers import request_writer
from aspenfs.monitoring.token_name import TOKEN_NAME
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.history.attribution import WritingAs
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event

_KEYSPACE: Final = ENTRIES[:2]  # s/, below which the store has all rows of the secrets
_SEALED: Final = {route.path: route for route in routes.SEALED}  # the routes that also work while sealed
_BY_SHARES: Final = frozenset(route.path for route in routes.KEY_SHARE_ROUTES)  # rekey and generate-root
_WRITES: Final = (SecretsOperation.CREATE, SecretsOperation.UPDATE, SecretsOperation.PATCH)
_NO_SEGMENTS: Final = frozenset({"", ".", ".."})


class CallerCredentials(NamedTuple):
    """What a caller presents: a token, or the ids that the kernel reports for a local process."""

    token: str | None = None
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    remote: str = ""
    client: str = ""  # the name of the client mount whose token this is
    certificates: tuple[bytes, ...] = ()  # the chain that it has shown in TLS, as DER with its own first
    stays_logged_in: bool = False  # the token of its login by password is for `AccessCore.stay_logged_in`
    user_agent: str = ""  # that header of an HTTP request, by which a login's device is named


class OpenSession(NamedTuple):
    """Access that outlasts a request. `service/rechecks.py` calls `check`, and `end` with its error."""

    check: Callable[[], Awaitable[object]]
    end: Callable[[errors.AspenError], None]


class _KnownToken(NamedTuple):
    """A token's holder and policies, and the time at which it or one of its ancestors expires."""

    authorizer: Authorizer
    until_ns: float


class AccessCore:
    """The entry point of access control on one node, and through it of the secrets engines.

    `host` returns the node's name, for user rules that apply to some hosts only. `owner` is the uid that runs
    the daemon; it is treated as root. `inherited` is a table that the daemon's successor gets.
    """

    engine_types: Mapping[str, EngineType] = {}

    def __init__(
        self,
        *,
        store: Store,
        keys: KeyHolderClient,
        clock: Clock,
        entropy: Entropy,
        host: Callable[[], str] = lambda: "",
        members: Callable[[Seal], ClusterUnseal | None] = lambda _: None,
        work: Executor = run_inline,
        owner: int = 0,
        audit: Audit | None = None,
        node: NodeDescription = ALONE,
        inherited: dict[str, Any] | None = None,
        fetch: Fetch = no_fetch,
        login_work: Executor = run_inline,
        accounts: Accounts = no_accounts,
    ) -> None:
        self._login_work = login_work
        self._accounts = accounts
        self.node = node
        self.store = store
        self.clock = clock
        self.entropy = entropy
        self.host = host
        self.work = work
        self.owner = owner
        self.audit = audit or NoAudit()
        self._fetch = fetch
        self.seal = Seal(store, keys, clock, entropy, inherited)
        self.members = members(self.seal)
        if self.members is not None:
            self.members.on_unsealed.append(self._record_forwarded_unseal)
        self.status = SystemStatus(self.seal, clock, node)
        self.rows = FollowedRows(store, _KEYSPACE)
        self._mount_rows = RowParts(store, _KEYSPACE, len(ENTRIES) + MOUNT_BYTES)
        # The rows that decide about access. A change of any of them empties the five caches below.
        self.rules = rules = FollowedRows(store, _KEYSPACE, concerns=self.changes_rule)
        # By a caller, and the `period` or for a token the store's revision.
        self._authorizers: RevisionCache[tuple[CallerCredentials, int], Authorizer] = RevisionCache(rules)
        # The tokens that `permit` has accepted, by caller and `period`.
        self._permitted: RevisionCache[tuple[CallerCredentials, int], _KnownToken] = RevisionCache(rules)
        # The identities of local users, by uid, gid and `period`.
        self._users: RevisionCache[tuple[int, int, int], CallerIdentity] = RevisionCache(rules)
        self._targets: RevisionCache[tuple[str, SecretsOperation], RequestTarget] = RevisionCache(rules)
        self._current: RevisionCache[int, UnsealedCore] = RevisionCache(rules)  # prepared, by key term
        # The engines, with the realm that they were made for. Another init has another realm.
        self._opened: tuple[bytes, UnsealedCore] | None = None
        self._hashed: Callable[[str], str] | None = None  # turns a path into what the audit trail shows
        self.acts = ActRecorder(clock, owner)
        self.counts = RequestCounts(self.audit, clock)
        self.local = LocalSubjects(store, clock, host, owner, accounts, self._record, node.look_up)
        self.sessions: set[OpenSession] = set()
        # Features and the daemon fill in or replace the following, since this package cannot import them.
        # For audit searches and grants: each returns the accessors of these entities' clients.
        self.owned_accessors: list[Callable[[Sequence[str]], Awaitable[list[str]]]] = []
        self.credential_kinds: list[Callable[..., Any]] = []  # for `service/inventory.py`
        self.present_path: PresentPath = lambda path, _: path  # the forge puts its own here
        # Whether forge/NAME/ has repositories of which NAME is no admin. The forge replaces this too.
        self.is_folder_of_others: Callable[[str], Awaitable[bool]] = _without_forge
        # Whether a role or rule of any repository lists NAME. The forge replaces this too.
        self.has_repository_role: Callable[[str], Awaitable[bool]] = _without_forge
        self.unix_roles: UnixRoles | None = None  # the forge fills this in
        # Whether an issue or a patch names NAME. The forge replaces this too.
        self.has_forge_record: Callable[[str], Awaitable[bool]] = _without_forge
        # Whether a caller may open the page of the repository NAME. The forge replaces this too.
        self.may_read_repository: Callable[[Authorizer, str], Awaitable[bool]] = _without_forge
        # Each repository in which the group with this id has a role, and that role. The forge replaces it.
        self.roles_of_group: Callable[[str], Awaitable[list[tuple[str, str]]]] = _without_roles
        # Gives guests their roles, with the rights of this caller. The forge replaces this too.
        self.repository_roles: Callable[[CallerCredentials], RepositoryRoles] = _without_repositories
        # Like `credential_kinds`, for things that are no credentials but also end with a revocation.
        self.revoked_kinds: list[Callable[..., Any]] = []
        # Maps exports/NAME to the folder of each share. The feature client_mounts replaces it.
        self.shared_folders: Callable[[], Awaitable[Mapping[str, str]]] = _without_shares
        # Answers an `Inquiry` as `audit.search` does. The daemon replaces it.
        self.search_audit: Callable[[Any], Awaitable[JSON]] = _without_trail
        # The address to pass on, for a visitor of this origin. The feature setup replaces it.
        self.login_address: Callable[[str], Awaitable[LoginAddress]] = as_visited
        self.denials = Denials(store, self.opened)

    def register(self, engine_types: Mapping[str, EngineType]) -> None:
        """Adds types of engines that can be mounted. Call it before the node is unsealed."""
        assert self._opened is None
        self.engine_types = {**self.engine_types, **engine_types}

    def period(self) -> int:
        """Returns a number that changes when the host's users and groups must be looked up again."""
        return self.clock.monotonic_ns() // CACHE_NS

    def period_left_ns(self) -> int:
        return CACHE_NS - self.clock.monotonic_ns() % CACHE_NS

    def changes_rule(self, event: Event) -> bool:
        """Whether a changed row may decide who a caller is, what it may do, or where its request goes."""
        return self._opened is None or not self._opened[1].mounts.is_content(event.key)

    def opened(self) -> UnsealedCore:
        """Returns the engines and stores that need the keys. Raises Sealed if the node is sealed."""
        if not self.seal.keys.term:  # init needs them before the node counts as open
            raise self.seal.refusal()
        if opened := self._current.get(self.seal.keys.term):
            return opened
        realm = self.seal.needed().realm
        if self._opened is None or self._opened[0] != realm:
            opened = UnsealedCore(
                store=self.store,
                seal=self.seal,
                clock=self.clock,
                entropy=self.entropy,
                work=self.work,
                realm=realm,
                system_engine=self._system(),
                fetch=self._fetch,
                login_work=self._login_work,
                accounts=self._accounts,
                engine_types=self.engine_types,
                node=self.node,
                present_path=lambda path, since_ns: self.present_path(path, since_ns),
                parts=self._mount_rows,
                owned_accessors=self.owned_accessors,
                unix_roles=lambda: self.unix_roles,
            )
            self._opened = realm, opened
        return self._opened[1]

    async def _prepared(self) -> UnsealedCore:
        """Returns `opened`, once the newest keyring and the key for hashing paths are loaded."""
        term = self.seal.keys.term
        revision = self.store.revision
        if self.seal.is_open and (opened := self._current.get(term)):
            return opened
        await self.seal.prepare()
        self._hashed = await self.opened().path_hashes.load()
        return self._current.keep(term, self.opened(), revision)

    def _system(self) -> SystemEngine:
        return SystemEngine(
            store=self.store,
            seal=self.seal,
            status=self.status,
            entropy=self.entropy,
            audit=self.audit,
            members=self.members,
            opened=self.opened,
            close=self.close,
        )

    async def close(self) -> None:
        """Seals this node and drops everything that the engines have cached, including private keys."""
        self._opened = self._hashed = None
        self._current.clear()
        self._targets.clear()
        self._permitted.clear()
        self.counts.close()
        await self.seal.seal(by_request=True)

    async def request(
        self,
        caller: CallerCredentials,
        operation: SecretsOperation,
        path: str,
        data: JSON,
        *,
        wrap_ttl_s: int = 0,
        barrier: bool = True,
    ) -> SecretsResponse:
        """Authenticates, authorizes, executes and audits one request.

        `path` includes the mount: "secret/data/app". Pass `barrier=False` if the store is known to be up to
        date. Raises the errors listed in `request.py`.
        """
        if self.seal.takeover is not None:
            await self.seal.takeover.wait()
        path = path if isinstance(path, ExactPath) else clean(path)
        wants_seal = path == "sys/seal" and operation is SecretsOperation.UPDATE
        if wants_seal and await self._seal_after_loss(caller):
            return DONE
        # `shown` is the path for the audit record. Hashing it needs the keys, which a sealed node lacks.
        if path not in _SEALED:
            if barrier:
                await self.store.barrier()  # to see revocations made on other nodes
            await self._prepared()
            recorded = await self.opened().logins.recorded_path(path) if "/login/" in path else path
            shown = (await self.opened().path_hashes.load())(recorded)
        elif operation is SecretsOperation.READ:  # such as sys/health, which is not audited
            return await self._answer_sealed(caller, operation, path, data, wrap_ttl_s)
        else:
            shown = path
        with self._entry(caller, operation, shown, audit=await self._trail_for(path)) as entry:
            if path in _SEALED:
                was_open = self.seal.is_open
                response = await self._answer_sealed(caller, operation, path, data, wrap_ttl_s)
                if path == "sys/init" or (self.seal.is_open and not was_open):
                    entry.add(details=details_of({"act": path}))
            else:
                response = await self._answer(entry, caller, operation, path, data, wrap_ttl_s)
            entry.answered(response)
            # The record names the rights that the request has changed. That of a refused request does not,
            # or a stranger could choose its size.
            written = data if operation in _WRITES else NO_DATA
            if response.dropped_ids:
                written = {**written, "remove_ids": response.dropped_ids}
            details = rights_in(
                path,
                written,
                lambda granted: self.opened().path_hashes.conceal(granted),
                response.former_name,
            )
            if details:
                entry.add(details=details)
            return response

    async def read_public(self, path: str) -> JSON:
        """Reads a path that needs no token, for the daemon's own use, and so without an audit record.

        Raises NotFound if no engine offers the path to everybody, and otherwise as `request` does.
        """
        if self.seal.takeover is not None:
            await self.seal.takeover.wait()
        await self.store.barrier()
        mounts = (await self._prepared()).mounts
        mount = await mounts.find(path)
        target = RequestTarget(mounts, mount, path, SecretsOperation.READ)
        if mount and not target.is_open:  # without a mount, `handle` says that
            raise errors.NotFound(path)
        nobody = anonymous_identity(CallerCredentials())
        response = await target.handle(SecretsOperation.READ, NO_DATA, nobody)
        if response.errors:
            raise errors.InvalidArgument("; ".join(response.errors))
        return response.data or {}

    async def _seal_after_loss(self, caller: CallerCredentials) -> bool:
        """Serves root's sys/seal on a node whose key process has died. Returns whether it has done so.

        The usual route needs the keys to authorize its caller. But the seal must still be noted, or the mount
        option `unseal=` would open the secrets again.
        """
        seal = self.seal
        if not self._is_host_root(caller) or not seal.was_open:
            return False
        has_lost_keys = seal.keys.has_exited or not seal.keys.term
        if not has_lost_keys:
            return False
        audit = self.audit if self._has_room() else self.acts
        with self._entry(caller, SecretsOperation.UPDATE, "sys/seal", audit=audit):
            async with seal.keys.opening:  # after an attempt of `unseal=` that has begun
                await self.close()
        return True

    def _is_host_root(self, caller: CallerCredentials) -> bool:
        return caller.token is None and caller.uid in (0, self.owner)

    def _entry(
        self,
        who: CallerCredentials,
        operation: SecretsOperation,
        shown: str,
        known: CallerIdentity | None = None,
        audit: Audit | None = None,
    ) -> AuditScope:
        """Returns the audit record of a request to the path `shown`. Leaving its `with` block writes it."""
        _, uid, gid, pid, remote, client, _, _, _ = who
        access = AuditRecord(operation, shown, uid=uid, gid=gid, pid=pid, remote=remote, client=client)
        entry = AuditScope(audit or self.audit, lambda: self.store.revision, access)
        if known is not None:
            entry.identified(known)
        return entry

    async def _admission(
        self, caller: CallerCredentials, operation: SecretsOperation, path: str, *, is_counted: bool = False
    ) -> AuditScope:
        """Returns the audit record for admitting a caller to another tree, such as kv/ or forge/."""
        hashed = await self.opened().path_hashes.load()
        audit: Audit
        if is_counted:
            audit = self.counts
        elif path.partition("/")[0] in ("forge", "forge-account"):  # the forge records the outcome itself
            audit = self.audit if self._has_room() else self.acts
        else:
            audit = await self._trail_for(path)
        return self._entry(caller, operation, hashed(path), audit=audit)

    def _has_room(self) -> bool:
        """Whether the audit trail of secrets can take another record."""
        with suppress(errors.NoSpace, errors.Unavailable):
            self.audit.check_room()
            return True
        return False

    async def _trail_for(self, path: str) -> Audit:
        """Returns the trail of secrets, or another if that is full and must not block a request to `path`."""
        if not self._has_room() and is_access_control(path):
            mounted = await self.opened().mounts.find(path)
            if mounted and mounted[0].type in routes.ROUTE_PREFIXES:  # an older engine may hide identity/
                return Overflow(self.acts, is_own=path.endswith("-self"))
        return self.audit

    def _record(self, decision: Decision) -> None:
        """Writes a decision to its audit trail.

        A full trail fails only a token's allowed request. A refusal keeps its own error.
        """
        known = decision.subject.identity
        who = CallerCredentials(None, known.uid, known.gid, known.pid, known.remote)
        if decision.act or decision.subject.is_local or self._hashed is None:
            self.acts.record(decision, self.store.revision)
            return
        with nullcontext() if decision.is_allowed else suppress(errors.NoSpace, errors.Unavailable):
            entry = self._entry(who, decision.action, self._hashed(decision.path), known)
            with entry:
                if not decision.is_allowed:
                    entry.add(result=errors.AccessDenied.__name__)

    def _record_forwarded_unseal(self, member: str) -> None:
        entry = self._entry(CallerCredentials(), SecretsOperation.UPDATE, "sys/unseal")
        with suppress(errors.NoSpace, errors.Unavailable), entry:  # a full trail refuses all secrets anyway
            entry.add(details=details_of({"act": "sys/unseal", "member": member}))

    async def _answer_sealed(
        self, caller: CallerCredentials, operation: SecretsOperation, path: str, data: JSON, wrap_ttl_s: int
    ) -> SecretsResponse:
        request = SecretsRequest(operation, path.removeprefix("sys/"), data, anonymous_identity(caller))
        handler = partial(self._system().handle_sealed, is_host_root=self._is_host_root(caller))
        return _unwrapped(await _SEALED[path].fields(operation).answer(request, handler), wrap_ttl_s)

    async def _answer(
        self,
        entry: AuditScope,
        caller: CallerCredentials,
        operation: SecretsOperation,
        path: str,
        data: JSON,
        wrap_ttl_s: int,
    ) -> SecretsResponse:
        """Serves a request on an unsealed node, and adds its caller and details to the audit record `entry`.

        1. It resolves the path to a `RequestTarget`, which is cached.
        2. Unless the route is open to all, it authenticates the caller and checks its policies.
        3. It calls the engine. The open routes of auth methods go through `logins`, which limits failures.
        4. It begins the response's lease, if any, and wraps the response if the caller has requested that.
        """
        opened = self.opened()
        revision = self.store.revision
        if (target := self._targets.get((path, operation))) is None:
            target = RequestTarget(opened.mounts, await opened.mounts.find(path), path, operation)
            if self._opened is not None:  # else it was sealed meanwhile, and must keep no engine
                self._targets.keep((path, operation), target, revision)
        if target.is_cancellation and caller.token is None and not self._is_host_root(caller):
            raise errors.AccessDenied(
                "permission denied: cancelling a rekey or generate-root needs a token, or root on a member"
            )
        if target.is_open:
            identity = anonymous_identity(caller)
        else:
            identity = await self._identify(opened, caller, entry, is_use=not target.is_preflight)
            if operation is SecretsOperation.UPDATE and await target.creates():
                operation = SecretsOperation.CREATE
            acl = await opened.policies.acl(identity)
            target.check(acl, operation, data, wrap_ttl_s, identity)
        if target.is_open and target.mount.type in METHODS:
            login = partial(opened.logins.login, entry, target.mount) if target.is_login else None
            answer = partial(target.handle, operation, data, identity, login)
            response = await opened.logins.attempt(entry, target.mount, identity, answer, path, data)
        elif path == VALIDATE:  # the second step of a login with a second factor
            response = await target.handle(operation, data, identity, partial(opened.logins.validate, entry))
        elif operation in _WRITES and not target.is_open:
            with WritingAs(request_writer(identity, caller.uid, caller.client)):
                response = await target.write(operation, data, Subject(identity, acl))
        elif operation is SecretsOperation.DELETE:
            with WritingAs(request_writer(identity, caller.uid, caller.client)):
                response = await target.handle(operation, data, identity)
        elif operation is SecretsOperation.READ and not target.is_open:
            response = await target.read(data, Subject(identity, acl))
        else:
            response = await target.handle(operation, data, identity)
        if response.accessor:  # of a token that was created, revoked or unwrapped
            entry.add(details=details_of({"accessor": response.accessor}))
        elif response.alias_owner:
            entry.add(details=details_of({"id": response.alias_owner}))
        elif path in _BY_SHARES and response.data and response.data.get("complete"):
            # The last key share has come without a token. The details exempt its record from the rate limit.
            entry.add(details=details_of({"act": path}))
        if path.startswith(SOURCE_PATHS) and operation not in (SecretsOperation.READ, SecretsOperation.LIST):
            # A new `deny` binds local users through its clear copy, so the answer waits for that commit.
            await self.denials.publish()
        response = await opened.leases.begin(response, target.mount.path, path, identity)
        if not target.can_be_wrapped:
            return _unwrapped(response, wrap_ttl_s)
        wrapped = await opened.wrapping.cover(
            response, wrap_ttl_s, path, entry.access.entity_id, identity.makers
        )
        warnings = response.warnings if wrapped is response else [*response.warnings, *wrapped.warnings]
        return replace(wrapped, warnings=warnings, mount_type=target.mount_type)

    async def _identify(
        self,
        opened: UnsealedCore,
        caller: CallerCredentials,
        entry: AuditScope | None = None,
        *,
        is_use: bool = True,
    ) -> CallerIdentity:
        """Authenticates a caller by its token, or else by its uid and gid. Raises AccessDenied.

        It adds the identity to the audit record `entry`. With `is_use`, it consumes a use of the token.
        """
        if caller.token is not None:
            known = await opened.tokens.authenticate(caller.token, caller.remote, is_use=is_use, entry=entry)
            TOKEN_NAME.set(known.token_name)
            return replace(known, certificates=caller.certificates) if caller.certificates else known
        if caller.uid is None or caller.gid is None:
            raise errors.AccessDenied("permission denied: a token is required")
        uid = 0 if caller.uid == self.owner else caller.uid
        key = (uid, caller.gid, self.period())
        revision = self.store.revision
        if (user := self._users.get(key)) is None:
            user = await _user_identity(opened, uid, caller.gid, caller.pid, self.host())
            self._users.keep(key, user, revision)
        elif user.pid != caller.pid:
            user = self._users.keep(key, replace(user, pid=caller.pid), revision)
        if entry is not None:
            entry.identified(user)
        check_enabled(user.person)
        return user

    def account(self, uid: int | str) -> Account | None:
        """Returns this host's account of a uid or name, if it has one."""
        return self._accounts(str(uid))

    def stranger(self, remote: str) -> Subject:
        """Returns the subject of a network client without credentials."""
        return UNRESTRICTED._replace(
            identity=replace(UNRESTRICTED.identity, remote=remote), record=self._record
        )

    async def policies(self) -> list[AclPolicy]:
        """Returns all policies. Raises Sealed."""
        return await (await self._prepared()).policies.all()

    async def subject_of(self, identity: CallerIdentity) -> Subject:
        """Returns the subject of any identity, also a disabled one. Raises Sealed."""
        return Subject(identity, await (await self._prepared()).policies.acl(identity), record=self._record)

    async def user_subject(self, uid: int, gid: int, host: str | None = None) -> Subject:
        """Returns a user's subject in secrets/ on the node `host`, or on this one. Raises Sealed."""
        opened = await self._prepared()
        uid = 0 if uid == self.owner else uid
        return await self.subject_of(await _user_identity(opened, uid, gid, None, host or self.host()))

    async def _authorizer(self, opened: UnsealedCore, identity: CallerIdentity) -> Authorizer:
        return Authorizer(identity, await opened.policies.acl(identity), record=self._record)

    async def authorizer(self, caller: CallerCredentials) -> Authorizer:
        """Authenticates a caller once for many paths. Raises Sealed if the node is sealed.

        The result is cached until `rules` change. That of a token, which may expire, is cached only until the
        next commit. This consumes no use of a token, but each `Authorizer.request` does.
        """
        if not self.seal.is_open:
            self._authorizers.clear()
            raise self.seal.refusal()
        validity = self.period() if caller.token is None else self.store.revision
        key = caller, validity
        cached = self._authorizers.get(key)
        revision = self.store.revision
        if cached is not None:
            if caller.token is not None:
                TOKEN_NAME.set(cached.identity.token_name)
            return cached
        opened = await self._prepared()
        hashed = await opened.path_hashes.load()
        refusal = self._entry(caller, SecretsOperation.READ, hashed("secrets"))
        try:
            identity = await self._identify(opened, caller, refusal, is_use=False)
        except errors.AccessDenied:
            if refusal.access.entity:  # it is disabled, and no request will follow that could be audited
                with refusal:  # which records the error
                    raise
            raise
        who = caller._replace(uid=identity.uid, gid=identity.gid, pid=identity.pid)
        authorizer = Authorizer(
            identity,
            await opened.policies.acl(identity),
            lambda operation, path: self._entry(who, operation, hashed(path), identity),
            partial(self.request, caller, barrier=False),  # the VFS has waited for the store
        )
        return self._authorizers.keep(key, authorizer, revision)

    async def policy_authorizer(self, policy: str) -> Authorizer:
        """Returns an authorizer with the rights of one policy, for work on behalf of that policy's holders.

        Raises Sealed.
        """
        opened = await self._prepared()
        identity = CallerIdentity(name=f"policy {policy}", policies=(policy,))
        hashed = await opened.path_hashes.load()
        who = CallerCredentials(client=policy)
        acl = await opened.policies.acl(identity)
        return Authorizer(
            identity, acl, lambda action, path: self._entry(who, action, hashed(path), identity)
        )

    async def admit(self, caller: CallerCredentials, path: str) -> Authorizer:
        """Authenticates a caller for one request to another tree. Raises Sealed or AccessDenied.

        Nothing is cached, because a token can expire without any change of the store. The audit trail records
        the attempt as a read of `path`.
        """
        opened = await self._prepared()
        with await self._admission(caller, SecretsOperation.READ, path) as entry:
            identity = await self._identify(opened, caller, entry)
            return await self._authorizer(opened, identity)

    async def readmit(self, token: str, remote: str, path: str) -> Authorizer:
        """Repeats `admit` for a running request. It consumes no use, and records only a refusal."""
        opened = await self._prepared()
        caller = CallerCredentials(remote=remote)
        with self._entry(caller, SecretsOperation.READ, path, audit=self.acts) as entry:
            identity = await opened.tokens.authenticate(token, remote, is_use=False, entry=entry, spent=True)
            return await self._authorizer(opened, identity)

    async def admit_person(
        self,
        find: Callable[[People], Awaitable[Person]],
        proof: str,
        caller: CallerCredentials,
        path: str,
        *,
        is_repeated: bool = False,
    ) -> Authorizer:
        """Admits, like `admit`, an entity that another program has authenticated, such as sshd by a key.

        It has the policies of the entity and its groups. `proof` stands in the audit trail in place of an
        accessor. Raises Sealed, and AccessDenied if `find` returns NOBODY or a disabled entity.
        """
        opened = await self._prepared()
        if is_repeated:  # as in `readmit`
            entry = self._entry(caller, SecretsOperation.READ, path, audit=self.acts)
        else:
            entry = await self._admission(caller, SecretsOperation.READ, path)
        with entry:
            person = await find(opened.people)
            known = CallerIdentity(
                name=proof, entity=person.name, token=proof, remote=caller.remote, person=person
            )
            entry.identified(known)
            if person is NOBODY:
                raise errors.AccessDenied("permission denied: no identity has this key or name")
            check_enabled(person)
            return await self._authorizer(opened, known)

    async def permit(
        self,
        caller: CallerCredentials,
        operation: SecretsOperation,
        path: str,
        allows: Callable[[Authorizer], bool],
        *,
        is_repeated: bool = False,
        barrier: bool = True,
        is_only_check: bool = False,
        is_counted: bool = False,
    ) -> Authorizer:
        """Authenticates a caller like `admit`, after a barrier, and refuses it unless `allows` returns true.

        The audit trail records `operation` on `path` with that outcome. A check that `is_repeated` for a
        running request consumes no use of the token, and is recorded only if it fails. `is_only_check` marks
        a record that would otherwise read like a request to `path`. A success that `is_counted` shares its
        record with its repetitions (`audit/counts.py`).
        """
        if self.seal.takeover is not None:
            await self.seal.takeover.wait()
        if barrier:
            await self.store.barrier()
        key = (caller, self.period())
        revision = self.store.revision
        opened = await self._prepared()
        entry = await self._admission(caller, operation, path, is_counted=is_counted)
        if is_only_check:
            entry.add(details=details_of({"only_check": True}))
        # `entry` is written by whichever block enters it: always for a first check, else only for a refusal.
        with nullcontext() if is_repeated else entry:
            try:
                identity = await self._identify(opened, caller, entry, is_use=not is_repeated)
                authorizer = await self._authorizer(opened, identity)
                if not allows(authorizer):
                    raise errors.AccessDenied(
                        f"permission denied: no policy allows {operation.value} on {path}"
                    )
            except errors.AccessDenied:
                with entry if is_repeated else nullcontext():
                    raise
        # A scope follows the names of repositories, whose rows are not among the `rules`.
        follows_rules_alone = bool(caller.token) and not identity.scope
        if follows_rules_alone and self._permitted.get(key) is None:
            until_ns = await opened.tokens.steady_until_ns(identity.shown)
            self._permitted.keep(key, _KnownToken(authorizer, until_ns), revision)
        return authorizer

    def permit_at_once(
        self,
        caller: CallerCredentials,
        operation: SecretsOperation,
        path: str,
        allows: Callable[[Authorizer], bool],
    ) -> Authorizer | None:
        """Allows and audits a request without waiting, if `permit` has recently accepted the same token.

        Recently means in this `period`, and since `rules` last changed. The store must be current. Returns
        None, without a record, if `permit` must decide.
        """
        is_serving = self.seal.is_open and self.seal.takeover is None
        if not is_serving or self._hashed is None:
            return None
        known = self._permitted.get((caller, self.period()))
        if known is None or self.clock.time_ns() >= known.until_ns:
            return None
        with suppress(errors.AspenError):  # `permit` meets the same error, and reports it
            if allows(known.authorizer):
                with self._entry(caller, operation, self._hashed(path), known.authorizer.identity):
                    return known.authorizer
        return None

    async def is_login_current(self, caller: CallerCredentials, path: str) -> bool:
        """Whether a caller's token is valid, and its certificates would get one like it at `path` now.

        It neither writes nor audits. Raises Sealed.
        """
        await self.store.barrier()
        opened = await self._prepared()
        try:
            return await opened.logins.would_repeat(path, await self._identify(opened, caller, is_use=False))
        except errors.AccessDenied:
            return False

    async def stay_logged_in(self, shown: str, remote: str) -> tuple[str, float]:
        """Returns the token with which a stream goes on, and the seconds after which to call again.

        Shortly before `shown` expires, that is a new login's token. Raises AccessDenied or InvalidArgument
        unless `shown` is valid, its login asked for this, and its password is still the user's.
        """
        await self.store.barrier()
        opened = await self._prepared()
        caller = CallerCredentials(shown, remote=remote)
        identity = await self._identify(opened, caller, is_use=False)
        token = await opened.tokens.own(identity)
        if (pause_s := repetition_due_s(token, self.clock.time_ns())) > 0:
            return shown, pause_s
        with await self._admission(caller, SecretsOperation.UPDATE, token.path) as entry:
            successor = await opened.logins.repeat(entry, token, await opened.tokens.own_id(identity), remote)
            # If the old token was revoked meanwhile, that may have missed the new one. This raises then.
            await self._identify(opened, caller, is_use=False)
            return successor, 0

    async def revoke_own(self, identity: CallerIdentity, *, is_replaced: bool = False) -> None:
        """Revokes a caller's token and audits that, whatever its policies. Raises like `revoke-self`.

        A token that `is_replaced` by a new sign-in ends without its holder signing out.
        """
        opened = self.opened()
        update = SecretsOperation.UPDATE
        caller = CallerCredentials(remote=identity.remote)
        with await self._admission(caller, update, "auth/token/revoke-self") as entry:
            entry.identified(identity)
            if is_replaced:
                entry.add(details=details_of({"replaced": True}))
            await opened.tokens.handle(SecretsRequest(update, "revoke-self", {}, identity))


async def _user_identity(
    opened: UnsealedCore, uid: int, gid: int, pid: int | None, host: str
) -> CallerIdentity:
    return await opened.people.of_process(await opened.users.identify(uid, gid, pid, host))


def _unwrapped(response: SecretsResponse, wrap_ttl_s: int) -> SecretsResponse:
    """Returns a response that cannot be wrapped, adding a warning if the caller requested wrapping."""
    if not wrap_ttl_s:
        return response
    return replace(response, warnings=[*response.warnings, "responses of this path cannot be wrapped"])


def anonymous_identity(caller: CallerCredentials) -> CallerIdentity:
    """Returns the identity for paths that need no authentication. The token is not checked."""
    return CallerIdentity(
        name="anybody",
        uid=caller.uid,
        gid=caller.gid,
        pid=caller.pid,
        shown=caller.token or "",
        remote=caller.remote,
        certificates=caller.certificates,
        stays_logged_in=caller.stays_logged_in,
        user_agent=caller.user_agent,
    )


async def _without_trail(inquiry: object) -> JSON:
    raise errors.NotSupported("this node cannot search the audit trail")


async def _without_shares() -> Mapping[str, str]:
    return {}


def _without_repositories(by: CallerCredentials) -> RepositoryRoles:
    raise errors.NotFound("this member does not serve repositories")


async def _without_roles(group_id: str) -> list[tuple[str, str]]:
    return []


async def _without_forge(*question: object) -> bool:
    return False


async def _refuse(operation: SecretsOperation, path: str, data: JSON) -> SecretsResponse:
    raise errors.AccessDenied(f"permission denied: {operation.value} on {path}")


class Authorizer:
    """An authenticated caller with its policies, for code that checks many paths.

    Files use `request` for each access to a value. The other checks serve what precedes it: attributes,
    listings, and opening a file that has no content yet. `with record(operation, path)` audits the enclosed
    work.
    """

    def __init__(
        self,
        identity: CallerIdentity,
        acl: Acl,
        entry: Callable[[SecretsOperation, str], AuditScope] = unrecorded,
        send: Callable[[SecretsOperation, str, JSON], Awaitable[SecretsResponse]] = _refuse,
        record: Callable[[Decision], None] = UNRESTRICTED.record,
    ) -> None:
        self.identity = identity
        self._acl = acl
        self.record = entry
        self._send = send
        self.subject = Subject(identity, acl, record=record)

    async def request(self, operation: SecretsOperation, path: str, data: JSON = NO_DATA) -> SecretsResponse:
        """Sends a request through `AccessCore.request` as this caller, so its current policies apply."""
        return await self._send(operation, path, data)

    def through(
        self, send: Callable[[SecretsOperation, str, JSON], Awaitable[SecretsResponse]]
    ) -> Authorizer:
        """Returns the same caller, whose requests go to `send`."""
        return Authorizer(self.identity, self._acl, self.record, send)

    def may(self, operation: SecretsOperation, path: str, data: JSON | None = None) -> bool:
        return decide(self.subject, operation, path, data=_as_known(operation, data)).is_allowed

    def may_sudo(self, operation: SecretsOperation, path: str) -> bool:
        """Whether one rule allows both the operation and `sudo`."""
        return decide(self.subject, operation, path, sudo=True).is_allowed

    def sudo_paths(self, operation: SecretsOperation) -> list[str]:
        return self._acl.sudo_paths(operation)

    def paths(self, operation: SecretsOperation) -> list[str]:
        return self._acl.paths(operation)

    def may_freely(self, operation: SecretsOperation, path: str) -> bool:
        """Whether a rule without conditions on parameters or wrapping allows the operation."""
        return decide(self.subject, operation, path, is_free=True).is_allowed

    def may_all(self, operation: SecretsOperation, prefix: str) -> bool:
        """Whether `may_freely` holds for every path that begins with `prefix`."""
        return decide(self.subject, operation, prefix, is_prefix=True).is_allowed

    def may_reach(self, path: str) -> bool:
        """Whether the policies allow any operation at `path` or below it."""
        return self._acl.reaches(path)

    def may_create_below(self, path: str) -> bool:
        return self._acl.creates_below(path)

    def hide(self, path: str) -> errors.NotFound:
        """Returns the NotFound to raise for a secret that the caller may not see, and audits a refusal."""
        self.audit_refusal(SecretsOperation.READ, path)
        return errors.NotFound(path)

    def audit_refusal(self, operation: SecretsOperation, path: str) -> None:
        """Records a refusal that the calling code words by itself."""
        with self.record(operation, path) as entry:
            entry.add(result=errors.AccessDenied.__name__)

    async def check(self, operation: SecretsOperation, path: str) -> None:
        """Raises AccessDenied unless the operation is allowed. Writes an audit record in either case."""
        with self.record(operation, path):
            self._check(operation, path)

    def require(self, operation: SecretsOperation, path: str) -> None:
        """Raises AccessDenied unless the operation is allowed. Only a refusal is audited."""
        if not self.may(operation, path):
            with self.record(operation, path):
                self._check(operation, path)

    def _check(self, operation: SecretsOperation, path: str) -> None:
        decision = decide(self.subject, operation, path, data=_as_known(operation, None))
        if not decision.is_allowed:
            raise decision.refusal()


def _as_known(operation: SecretsOperation, data: JSON | None) -> JSON | None:
    """Returns the fields to check against a policy.

    A write without `data` gets None, which means that its fields are not known yet. Any other operation
    without `data` has no fields.
    """
    if data is None and operation not in (SecretsOperation.CREATE, SecretsOperation.UPDATE):
        return NO_DATA
    return data


def clean(path: str) -> str:
    """Strips '/' from both ends of a path.

    Raises InvalidArgument for a NUL, or for a segment that is empty, '.' or '..'.
    """
    path = path.strip("/")
    if "\0" in path or not _NO_SEGMENTS.isdisjoint(path.split("/")):
        raise errors.InvalidArgument(f"invalid path: {path[:80]!r}")
    return path
