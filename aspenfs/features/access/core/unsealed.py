"""The parts that exist only while this node is unsealed: the mount table, engines, tokens and policies.

The built-in engines have fixed paths, and small storage ids that no random id will collide with.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from aspenfs import errors, limits
from aspenfs.errors import Reason
from aspenfs.features.access.core.audit.devices import AuditDevices
from aspenfs.features.access.core.audit.records import PathHashes
from aspenfs.features.access.core.engine_types import EngineContext, EngineType
from aspenfs.features.access.core.executor import Executor, run_inline
from aspenfs.features.access.core.identity.engine import IdentityEngine
from aspenfs.features.access.core.identity.grants import IdentityGrants, OwnedAccessors
from aspenfs.features.access.core.identity.index import IDENTITY, IdentityIndex
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.identity.personal import PersonalData
from aspenfs.features.access.core.identity.rows import IdentityRows
from aspenfs.features.access.core.identity.unix.linked_accounts import LinkedAccounts
from aspenfs.features.access.core.identity.unix.unix_ids import Accounts, UnixIds, no_accounts
from aspenfs.features.access.core.identity.unix.unix_namesakes import UnixNamesakes, UnixRoles
from aspenfs.features.access.core.logins.grant_effects import GrantJudge
from aspenfs.features.access.core.logins.invitation_issuers import InvitationIssuers
from aspenfs.features.access.core.logins.logins import Logins
from aspenfs.features.access.core.logins.method import Fetch, MethodContext, no_fetch
from aspenfs.features.access.core.logins.methods import METHODS
from aspenfs.features.access.core.logins.ranked_grants import RankedGrants
from aspenfs.features.access.core.logins.user_grants import UserGrants
from aspenfs.features.access.core.logins.users import UnixUsers
from aspenfs.features.access.core.mounts import EngineMount, MountTable, Tuning
from aspenfs.features.access.core.policies.policy_store import PolicyStore, PresentPath
from aspenfs.features.access.core.request import (
    JSON,
    CallerIdentity,
    Person,
    SecretsEngine,
    SecretsOperation,
    SecretsRequest,
)
from aspenfs.features.access.core.revision_cache import RowParts
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.features.access.core.storage import SealedStorage
from aspenfs.features.access.core.system.status import ALONE, NodeDescription
from aspenfs.features.access.core.tokens.cutoffs import spellings
from aspenfs.features.access.core.tokens.leases import LeaseHolder, SecretLeases
from aspenfs.features.access.core.tokens.personal_tokens import PersonalTokens
from aspenfs.features.access.core.tokens.token_rows import ROOT_PATH, Token
from aspenfs.features.access.core.tokens.tokens import Tokens
from aspenfs.features.access.core.tokens.wrapping import Wrapping
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine import levels
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, Operation

DROPPED_ROWS: Final = limits.TXN_OPS_MAX  # the rows that `drop` deletes in one commit
SYSTEM: Final = EngineMount("sys", "system", "0000000000000000", "this system itself")
TOKENS: Final = EngineMount("auth/token", "token", "0000000000000001", "token based credentials")
USERS: Final = EngineMount("auth/unix", "unix", "0000000000000002", "users of the cluster's hosts")
WRAPPING: Final = EngineMount("sys/wrapping", "wrapping", "0000000000000003")
LEASES: Final = EngineMount("sys/leases", "leases", "0000000000000004")


class _MountStorage(SealedStorage):
    """The storage of a removable mount.

    A write that races with the removal raises NotFound, and leaves no row.
    """

    def __init__(
        self,
        store: Store,
        seal: Seal,
        entropy: Entropy,
        realm: bytes,
        mount: EngineMount,
        mounts: MountTable,
        parts: RowParts | None,
    ) -> None:
        super().__init__(store, seal, entropy, realm, bytes.fromhex(mount.storage), parts)
        self._mount = mount
        self._mounts = mounts

    async def commit(
        self,
        changes: Mapping[str, bytes | None],
        expected: Mapping[str, int] | None = None,
        *fence: Compare,
        touches: Sequence[Operation] = (),
    ) -> int:
        revision = await super().commit(changes, expected, *fence, touches=touches)
        if not await self._mounts.has(self._mount):  # a later removal finds these rows itself
            await super().commit(dict.fromkeys(changes))  # deletes the rows just written
            raise errors.NotFound(f"{self._mount.path}/ has been removed")
        return revision


class UnsealedCore:
    """Creates and connects the engines and stores of an unsealed node. `system_engine` serves sys/."""

    def __init__(
        self,
        *,
        store: Store,
        seal: Seal,
        clock: Clock,
        entropy: Entropy,
        work: Executor,
        realm: bytes,
        system_engine: SecretsEngine,
        fetch: Fetch = no_fetch,
        login_work: Executor = run_inline,
        accounts: Accounts = no_accounts,
        engine_types: Mapping[str, EngineType] | None = None,
        node: NodeDescription = ALONE,
        present_path: PresentPath = lambda path, _: path,
        parts: RowParts | None = None,
        owned_accessors: Sequence[OwnedAccessors] = (),
        unix_roles: Callable[[], UnixRoles | None] = lambda: None,
    ) -> None:
        self._login_work = login_work
        self.engine_types = engine_types or {}
        self._store = store
        self._seal = seal
        self._realm = realm
        self._parts = parts
        self._clock = clock
        self._entropy = entropy
        self._work = work
        self._fetch = fetch
        system = self.storage_of(SYSTEM)
        self.policies = PolicyStore(system, node.in_turn, present_path)
        self.path_hashes = PathHashes(system, entropy)
        self.audit_devices = AuditDevices(system)
        self.users = UnixUsers(self.storage_of(USERS), node.look_up)
        identities = IdentityRows(
            self.storage_of(IDENTITY),
            IdentityIndex(store),
            clock,
            entropy,
            UnixIds(IdentityIndex(store), accounts, node.look_up),
            lambda name: account.uid if (account := accounts(name)) else None,
            node.has_group,
        )
        self.identities = identities
        self.unix_namesakes = UnixNamesakes(identities, node.ask_members, node.ask_groups, unix_roles)
        self.people = People(identities, self.users, accounts)
        self.personal = PersonalData(identities)
        self.tokens = Tokens(
            self.storage_of(TOKENS),
            clock,
            entropy,
            ended=self._end_tokens,
            sudo=self._has_sudo,
            tuned=self.tuning,
            login_terms=self._login_terms,
            person_of=self.people.of_token,
            named_ns=lambda: identities.former_names.latest_ns,
            can_narrow=self._can_narrow,
        )
        self.personal_tokens = PersonalTokens(self.tokens, self.tuning)
        self.wrapping = Wrapping(self.storage_of(WRAPPING), clock, self.tokens)
        self.leases = SecretLeases(self.storage_of(LEASES), clock, entropy, self)
        built_in = [engine.built_in for engine in self.engine_types.values() if engine.built_in]
        self.mounts = MountTable(
            system, entropy, self._make, [SYSTEM, TOKENS, USERS, WRAPPING, LEASES, *built_in, IDENTITY]
        )
        self.invitation_issuers = InvitationIssuers(
            self.mounts, self.people, self.tokens, self.users, self.policies
        )
        self.logins = Logins(
            self.mounts,
            self.tokens,
            clock,
            self.people,
            node.sleep,
            node.cluster_name,
            self.invitation_issuers.has_right,
        )
        judge = GrantJudge(self.people, self.policies, accounts, node)
        ranked = RankedGrants(self.policies, judge, node)
        user_grants = UserGrants(
            self.users, self.storage_of(USERS), self.policies, system, judge, self.mounts, ranked
        )
        self.linked_accounts = LinkedAccounts(identities, self.users, self.mounts, judge)
        grants = IdentityGrants(
            self.people,
            self.logins.owners,
            self.users,
            self.policies,
            system,
            self.mounts,
            judge,
            ranked,
            node,
            self.linked_accounts,
            user_grants,
            self.tokens,
            owned_accessors,
        )
        # The built-in engines, by the storage ids of their mounts.
        self._fixed: Mapping[str, SecretsEngine] = {
            SYSTEM.storage: system_engine,
            TOKENS.storage: self.tokens,
            USERS.storage: user_grants,
            WRAPPING.storage: self.wrapping,
            LEASES.storage: self.leases,
            IDENTITY.storage: IdentityEngine(
                identities, self.mounts, self.unix_namesakes, self.logins.owners, self.policies, grants.handle
            ),
        }

    def storage(self, name: bytes) -> SealedStorage:
        return SealedStorage(self._store, self._seal, self._entropy, self._realm, name, self._parts)

    def storage_of(self, mount: EngineMount) -> SealedStorage:
        return self.storage(bytes.fromhex(mount.storage))

    def _make(self, mount: EngineMount) -> SecretsEngine:
        """Returns the engine for a mount: a built-in one, or a new auth method or secrets engine."""
        if mount.storage in self._fixed:
            return self._fixed[mount.storage]
        tuned = partial(self._tuning_of, mount.storage)
        storage = _MountStorage(
            self._store, self._seal, self._entropy, self._realm, mount, self.mounts, self._parts
        )
        if mount.type in METHODS:
            current = partial(self._current, mount)
            return METHODS[mount.type].make(
                MethodContext(
                    storage=storage,
                    clock=self._clock,
                    entropy=self._entropy,
                    mount=current,
                    mounts=self.mounts,
                    work=self._work,
                    fetch=self._fetch,
                    login_work=self._login_work,
                    events=self.logins.owners,
                )
            )
        context = EngineContext(mount, storage, self._store, self._clock, self._entropy, self._work, tuned)
        return self.engine_types[mount.type].make(context)

    def _tuning_of(self, storage: str) -> Tuning:
        """Returns the current limits of the mount with this storage id, or the defaults if it is gone."""
        return next((mount.tuning for mount in self.mounts.known if mount.storage == storage), Tuning())

    def _current(self, mount: EngineMount) -> EngineMount:
        """Returns a mount as it is tuned and placed now, or as it was if it is gone."""
        return next((known for known in self.mounts.known if known.storage == mount.storage), mount)

    async def _login_terms(self, token: Token, caller: CallerIdentity) -> JSON:
        return await self.logins.terms(token, caller)

    async def _end_tokens(self, accessors: Sequence[str]) -> None:
        await self.leases.end_of_tokens(accessors)
        await self.wrapping.forget(accessors)

    async def _can_narrow(self, holder: Person) -> bool:
        # COMPAT(0.11.0): a single node rises to the level only for a person's token, so it can go back.
        if holder.is_linked and self._store.is_only_member:
            await self._store.require_level(levels.NARROWED_TOKENS)
        return self._store.level >= levels.NARROWED_TOKENS

    async def _has_sudo(self, caller: CallerIdentity, path: str) -> bool:
        acl = await self.policies.acl(caller)
        return acl.allows(SecretsOperation.UPDATE, f"{TOKENS.path}/{path}", sudo=True)

    async def engines(self) -> Sequence[SecretsEngine]:
        """Returns the engines of all mounts."""
        return [self.mounts.engine(mount) for mount in (await self.mounts.table()).values()]

    async def found(self) -> str:
        """Sets up a new store: creates the first mounts, and returns a new root token."""
        await self.add_first_mounts()
        await self.path_hashes.load()  # else the first read would count as a change of the secrets
        return await self.root_token()

    async def add_first_mounts(self) -> None:
        first = [EngineMount(engine.first_path, kind, "") for kind, engine in self.engine_types.items()]
        await self.mounts.add(*(mount for mount in first if mount.path))

    async def root_token(self, secret: str = "") -> str:
        """Creates a root token and returns it. Its value is `secret`, or random if that is empty."""
        root = Token(accessor="", policies=("root",), path=ROOT_PATH, created_ns=0, display_name="root")
        return str((await self.tokens.create(root, secret=secret)).auth["client_token"])

    # --- `LeaseEnvironment` ---

    async def end_lease(self, path: str, data: JSON) -> None:
        _, engine, below = await self.route(path)
        await engine.handle(SecretsRequest(SecretsOperation.UPDATE, below, data))

    async def tuning(self, path: str) -> Tuning | None:
        mounted = await self.mounts.find(path)
        if mounted is None:
            return None
        mount, _ = mounted
        return mount.tuning

    async def holder(self, caller: CallerIdentity) -> LeaseHolder | None:
        return await self.tokens.holder(caller)

    async def revoke_tokens(self, prefix: str) -> None:
        for spelling in spellings(prefix):
            await self.tokens.revoke_below(spelling)

    # --- mounts ---

    async def mount(self, mount: EngineMount) -> None:
        """Adds a mount, which inherits no token or lease from an earlier one of its path."""
        await self._clear(mount.path, mount.type)
        await self.mounts.add(mount)

    async def remount(self, source: str, target: str) -> None:
        """Moves a mount and revokes its tokens, as Vault does.

        Raises InvalidArgument if it has secret leases.
        """
        if self.leases.has_below(source):  # a lease finds its engine by the path
            raise errors.InvalidArgument(
                f"{source}/ has leases: let them expire, or write sys/leases/revoke-prefix/{source}"
            )
        if (mount := (await self.mounts.table()).get(source)) is not None:
            await self._clear(target, mount.type)
        await self.mounts.move(source, target)
        await self.tokens.revoke_below(source)

    async def _clear(self, path: str, kind: str) -> None:
        """Invalidates the tokens and secret leases at a free path, before a new mount takes it.

        An interrupted unmount may have left some, and so may one by release 0.2.0.
        """
        if await self.mounts.is_free(path):
            await self.leases.forget_below(path)
            if kind in METHODS:
                await self.tokens.void_below(path)

    async def drop(self, mount: EngineMount) -> None:
        """Deletes the secret leases, tokens and rows of a mount that has been removed from the table.

        The tokens and leases are invalid already, since they are valid only while their mount exists.
        """
        await self.leases.forget_below(mount.path)
        await self.tokens.revoke_below(mount.path)
        if mount.type in METHODS:
            await self._fixed[IDENTITY.storage].tidy(self._clock.time_ns())  # deletes its aliases
        storage = self.storage_of(mount)
        while page := list(islice(storage.walk(), DROPPED_ROWS)):
            await storage.commit(dict.fromkeys(page))

    async def route(self, path: str) -> tuple[str, SecretsEngine, str]:
        """Returns the mount path, the engine and the rest of `path`. Raises NotFound without a mount."""
        mounted = await self.mounts.find(path)
        if mounted is None:
            raise errors.NotFound(f"no handler for route {path!r}: nothing is mounted there").because(
                Reason.NO_ENGINE
            )
        mount, below = mounted
        return mount.path, self.mounts.engine(mount), below
