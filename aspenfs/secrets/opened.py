"""Opened: the parts that exist while this node is unsealed: mounts and engines, tokens, policies.

Some engines are always there, at places of their own; their rows lie in storage with numbers that no mount
gets by chance.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Final

from aspenfs import errors, limits
from aspenfs.kv.levels import POLICY_SYNTAX
from aspenfs.kv.store import Store
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.audit import PathHashes
from aspenfs.secrets.auth.approle import AppRoles
from aspenfs.secrets.auth.leases import Holder, Leases
from aspenfs.secrets.auth.policies import Policies
from aspenfs.secrets.auth.token_rows import ROOT_PATH, Token
from aspenfs.secrets.auth.tokens import Tokens
from aspenfs.secrets.auth.users import Users
from aspenfs.secrets.auth.wrapping import Wrapping
from aspenfs.secrets.kv import mounting
from aspenfs.secrets.mounts import Mount, Mounts, Tuning
from aspenfs.secrets.pki import Pki
from aspenfs.secrets.plain_keys import PlainKeys
from aspenfs.secrets.request import JSON, Engine, Identity, Operation, Request
from aspenfs.secrets.seal import Seal
from aspenfs.secrets.storage import SealedStorage
from aspenfs.secrets.transit import Transit
from aspenfs.secrets.work import Work

DROPPED_ROWS: Final = limits.TXN_OPS_MAX  # by one commit
# What `init` mounts: paths with their types.
FIRST_MOUNTS: Final = {"secret": "kv", "transit": "transit", "pki": "pki"}
SYSTEM: Final = Mount("sys", "system", "0000000000000000", "this system itself")
TOKENS: Final = Mount("auth/token", "token", "0000000000000001", "token based credentials")
USERS: Final = Mount("auth/unix", "unix", "0000000000000002", "users of the cluster's hosts")
WRAPPING: Final = Mount("sys/wrapping", "wrapping", "0000000000000003")
LEASES: Final = Mount("sys/leases", "leases", "0000000000000004")
KEYS: Final = Mount("keys", "keys", "0000000000000005", "the keys of kv/, by policy")


class _WhileMounted(SealedStorage):
    """The rows of a mount that can be removed. A request that was under way at the removal fails, and leaves
    no row behind."""

    def __init__(self, store: Store, seal: Seal, entropy: Entropy, realm: bytes, mount: Mount,
                 mounts: Mounts) -> None:  # fmt: skip
        super().__init__(store, seal, entropy, realm, bytes.fromhex(mount.storage))
        self._mount, self._mounts = mount, mounts

    async def commit(
        self, changes: Mapping[str, bytes | None], expected: Mapping[str, int] | None = None
    ) -> int:
        revision = await super().commit(changes, expected)
        if not await self._mounts.has(self._mount):  # a later removal finds these rows itself
            await super().commit(dict.fromkeys(changes))
            raise errors.NotFound(f"{self._mount.path}/ has been removed")
        return revision


class Opened:
    """`system_engine` answers the paths below sys/."""

    def __init__(self, store: Store, seal: Seal, clock: Clock, entropy: Entropy, work: Work, realm: bytes,
                 system_engine: Engine) -> None:  # fmt: skip
        self._store, self._seal, self._realm = store, seal, realm
        self._clock, self._entropy, self._work = clock, entropy, work
        system = self.storage_of(SYSTEM)
        self.policies = Policies(system, lambda: store.alone or store.level >= POLICY_SYNTAX)
        self.path_hashes = PathHashes(system, entropy)
        self.users = Users(self.storage_of(USERS))
        self.tokens = Tokens(
            self.storage_of(TOKENS),
            clock,
            entropy,
            ended=self._end_tokens,
            sudo=self._has_sudo,
            tuned=self.tuning,
            login_terms=self._login_terms,
        )
        self.wrapping = Wrapping(self.storage_of(WRAPPING), clock, self.tokens)
        self.leases = Leases(self.storage_of(LEASES), clock, entropy, self)
        self._fixed: Mapping[str, Engine] = {
            SYSTEM.path: system_engine,
            TOKENS.path: self.tokens,
            USERS.path: self.users,
            WRAPPING.path: self.wrapping,
            LEASES.path: self.leases,
            KEYS.path: PlainKeys(store),
        }
        self.mounts = Mounts(system, entropy, self._make, [SYSTEM, TOKENS, USERS, WRAPPING, LEASES, KEYS])

    def storage(self, name: bytes) -> SealedStorage:
        return SealedStorage(self._store, self._seal, self._entropy, self._realm, name)

    def storage_of(self, mount: Mount) -> SealedStorage:
        return self.storage(bytes.fromhex(mount.storage))

    def _make(self, mount: Mount) -> Engine:
        if mount.path in self._fixed:
            return self._fixed[mount.path]
        tuned = partial(self._tuning_of, mount.storage)
        storage = _WhileMounted(self._store, self._seal, self._entropy, self._realm, mount, self.mounts)
        if mount.type == "pki":
            return Pki(storage, self._clock, self._entropy, self._work, tuned)
        if mount.type == "approle":
            return AppRoles(storage, self._clock, self._entropy, tuned)
        if mount.type == "transit":
            return Transit(storage, self._clock, self._entropy, self._work)
        assert mount.type == "kv"
        return mounting.engine(mount, storage, self._clock, lambda: tuned().default_s)

    def _tuning_of(self, storage: str) -> Tuning:
        """The current limits of a mount."""
        return next((mount.tuning for mount in self.mounts.known if mount.storage == storage), Tuning())

    async def _login_terms(self, token: Token) -> JSON:
        _, engine, _ = await self.route(token.path)
        if not isinstance(engine, AppRoles):
            raise errors.InvalidArgument("the auth method of this token is gone: log in again")
        return await engine.terms(token)

    async def _end_tokens(self, accessors: Sequence[str]) -> None:
        await self.leases.end_of_tokens(accessors)
        await self.wrapping.forget(accessors)

    async def _has_sudo(self, caller: Identity, path: str) -> bool:
        acl = await self.policies.acl(caller)
        return acl.allows(Operation.UPDATE, f"{TOKENS.path}/{path}", sudo=True)

    async def engines(self) -> Sequence[Engine]:
        """Of all mounts."""
        return [self.mounts.engine(mount) for mount in (await self.mounts.table()).values()]

    async def found(self) -> str:
        """Creates the first mounts, and returns a new root token."""
        await self.mount_first()
        await self.path_hashes.load()  # else the first read would count as a change of the secrets
        return await self.root_token()

    async def mount_first(self) -> None:
        await self.mounts.add(*(Mount(path, kind, "") for path, kind in FIRST_MOUNTS.items()))

    async def root_token(self, secret: str = "") -> str:
        """Creates a root token: `secret`, or a random one."""
        root = Token(accessor="", policies=("root",), path=ROOT_PATH, created_ns=0, display_name="root")
        return str((await self.tokens.create(root, secret=secret)).auth["client_token"])

    # --- `leases.Surroundings` ---

    async def end_lease(self, path: str, data: JSON) -> None:
        _, engine, below = await self.route(path)
        await engine.handle(Request(Operation.UPDATE, below, data))

    async def tuning(self, path: str) -> Tuning | None:
        found = await self.mounts.find(path)
        return found[0].tuning if found is not None else None

    async def holder(self, caller: Identity) -> Holder | None:
        return await self.tokens.holder(caller)

    async def revoke_tokens(self, prefix: str) -> None:
        await self.tokens.revoke_below(prefix)

    # --- mounts ---

    async def mount(self, mount: Mount) -> None:
        """Adds a mount, which inherits no token or lease from an earlier one of its path."""
        await self._clear(mount.path, mount.type)
        await self.mounts.add(mount)

    async def remount(self, source: str, target: str) -> None:
        """Moves a mount. Its tokens end, as in Vault. InvalidArgument if it has leases."""
        if self.leases.has_below(source):  # a lease finds its engine by the path
            raise errors.InvalidArgument(
                f"{source}/ has leases: wait for their end, or write sys/leases/revoke-prefix/{source}"
            )
        if (mount := (await self.mounts.table()).get(source)) is not None:
            await self._clear(target, mount.type)
        await self.mounts.move(source, target)
        await self.tokens.revoke_below(source)

    async def _clear(self, path: str, kind: str) -> None:
        """Ends what an interrupted removal, or one by release 0.2.0, has left at a path that is free."""
        if await self.mounts.is_free(path):
            await self.leases.forget_below(path)
            if kind == "approle":
                await self.tokens.void_below(path)

    async def drop(self, mount: Mount) -> None:
        """Removes the leases, tokens and rows of a mount that is gone from the table. They have ended
        already, since tokens and leases are valid only while their mount exists."""
        await self.leases.forget_below(mount.path)
        await self.tokens.revoke_below(mount.path)
        storage = self.storage_of(mount)
        while page := list(islice(storage.walk(), DROPPED_ROWS)):
            await storage.commit(dict.fromkeys(page))

    async def route(self, path: str) -> tuple[str, Engine, str]:
        """The path of the mount, its engine, and the rest of the path. NotFound."""
        found = await self.mounts.find(path)
        if found is None:
            raise errors.NotFound(f"no handler for route {path!r}: nothing is mounted there")
        mount, below = found
        return mount.path, self.mounts.engine(mount), below
