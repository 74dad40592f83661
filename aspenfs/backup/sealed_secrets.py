"""Reads KV secrets among the rows of a backup, given the shares or an opener of the backup's time.

It opens the root key and the keyring in this process, and reads the rows as a node does. It stores nothing.
No policy applies and nothing is audited: whoever has the shares could also restore the cluster.
"""

import os
from collections.abc import Sequence
from typing import Final

import trio

from aspenfs import errors
from aspenfs.backup.entries import StateStore
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.request import SecretsEngine
from aspenfs.features.access.core.seal.keyholder import KeyHolder
from aspenfs.features.access.core.seal.keyring import Derivation
from aspenfs.features.access.core.seal.share_sets import ShareSets
from aspenfs.features.access.core.seal.state import KEYRING
from aspenfs.features.access.core.storage import ENTRIES, SealedStorage
from aspenfs.features.access.core.unsealed import SYSTEM
from aspenfs.features.secrets.api import FIELDS_END, METADATA, VersionStore
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.state import Listable

PREFIXES: Final = (b"s/c/", ENTRIES)  # of the rows that it reads
_WRONG_KEYS: Final = "it needs the key shares or an auto-unseal key that were valid when it was taken"


class _BackupClock(SystemClock):
    """Stands at the time of the backup, so that a version which has expired since can still be read."""

    def __init__(self, time_ns: int) -> None:
        self._time_ns = time_ns

    def time_ns(self) -> int:
        return self._time_ns


class _HeldKeys:
    """The `RowKeys` of a key holder in this process, whose keyring never changes."""

    guards: Final = ()

    def __init__(self, holder: KeyHolder) -> None:
        self._holder = holder

    @property
    def term(self) -> int:
        return self._holder.term

    async def refresh(self) -> bool:
        return False

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        return self._holder.derive(wanted)

    def known_key(self, wanted: Derivation) -> bytes | None:
        return None


class SealedSecrets:
    """The secrets of a backup. Unseal them first. Paths are those below secrets/, such as secret/app/db."""

    def __init__(self, state: Listable, time_ns: int) -> None:
        """Raises NotFound if the backup has no secrets."""
        self._store = StateStore(state)
        self._clock = _BackupClock(time_ns)
        self._sets = ShareSets(self._store, {})
        self._holder = KeyHolder(SystemEntropy())
        config = self._sets.config
        keyring = self._store.get(KEYRING)
        if config is None or keyring is None:
            raise errors.NotFound("the backup has no secrets: they were not initialized when it was taken")
        self._config = config
        self._keyring = keyring.value

    def shares_needed(self, share: bytes | None = None) -> int:
        """Returns the threshold of the current shares, or of the set to which `share` belongs."""
        return self._sets.set_of(share).threshold if share else self._config.threshold

    def unseal_by_shares(self, shares: Sequence[bytes]) -> None:
        """Raises AccessDenied if they are too few or wrong."""
        share_set = self._sets.set_of(shares[0])
        try:
            for share in shares:
                self._holder.offer_share(share, share_set.threshold, share_set.root, self._keyring)
        except errors.AccessDenied:
            raise errors.AccessDenied(f"these key shares do not open the backup: {_WRONG_KEYS}") from None
        if not self._holder.term:
            raise errors.AccessDenied(
                f"the secrets need {share_set.threshold} different key shares, but got {len(set(shares))}"
            )

    def unseal_by_opener(self, identities: bytes) -> None:
        """Unseals with the text of an opener's key file. Raises AccessDenied."""
        try:
            self._holder.unwrap_root(identities, list(self._config.wraps.values()), self._keyring)
        except errors.AccessDenied:
            raise errors.AccessDenied(
                f"this auto-unseal key does not open the backup: {_WRONG_KEYS}"
            ) from None

    def read(self, path: str) -> bytes:
        """Returns a secret's newest version as its file shows it. Raises NotFound or InvalidArgument."""
        versions, below = self._route(path)
        secret = trio.run(versions.read, below) if below else None
        if secret is None:
            self._refuse_field(path)
            directory = path if self._names_in(versions, below) else os.path.dirname(path)
            advice = f"--list --path secrets/{directory} lists the available secrets"
            raise errors.NotFound(f"the backup has no secret {path}; {advice}")
        if secret.value is None:
            raise errors.NotFound(
                f"{path} was already deleted or expired at that time: use an earlier backup"
            )
        return secret.value.content

    def _refuse_field(self, path: str) -> None:
        """Raises InvalidArgument for a path under which the mount shows the fields of a secret."""
        for folder in path, os.path.dirname(path):
            if not folder.endswith(FIELDS_END):
                continue
            secret_path = folder.removesuffix(FIELDS_END)
            versions, below = self._route(secret_path)
            if below and versions.has(below):
                raise errors.InvalidArgument(
                    f"only a whole secret can be extracted; name --path secrets/{secret_path}, "
                    "which has all its fields"
                )

    def names(self, path: str) -> list[str]:
        """Returns the names in a directory, or the KV mounts for "". Directories end with a slash."""
        if not path:
            mounts = trio.run(self._mount_table().table).values()
            return sorted(f"{mount.path}/" for mount in mounts if mount.type == "kv")
        versions, below = self._route(path)
        names = self._names_in(versions, below)
        if names or not below:
            return names
        if versions.has(below):
            return [os.path.basename(below)]
        raise errors.NotFound(f"the backup does not contain secrets/{path}")

    def _names_in(self, versions: VersionStore, directory: str) -> list[str]:
        return versions.storage.names(f"{METADATA}{directory}/" if directory else METADATA)

    def _route(self, path: str) -> tuple[VersionStore, str]:
        """Returns the secrets of the KV mount that has `path`, and the path below that mount."""
        route = trio.run(self._mount_table().find, path)
        if route is None:
            raise errors.NotFound(
                f"the backup does not contain secrets/{path}; --list --path secrets shows its mounts"
            )
        mount, below = route
        if mount.type != "kv":
            raise errors.InvalidArgument(
                f"{mount.path}/ has the type {mount.type}, and only KV secrets can be extracted; restore "
                "the backup as a cluster (`aspen restore FILE --state-dir DIR`)"
            )
        return VersionStore(self._storage(mount), self._clock), below

    def _mount_table(self) -> MountTable:
        return MountTable(self._storage(SYSTEM), SystemEntropy(), _no_engine)

    def _storage(self, mount: EngineMount) -> SealedStorage:
        keys = _HeldKeys(self._holder)
        return SealedStorage(
            self._store, keys, SystemEntropy(), self._config.realm, bytes.fromhex(mount.storage)
        )


def _no_engine(mount: EngineMount) -> SecretsEngine:
    raise AssertionError("no secrets engine can be created while reading a backup's mount table")
