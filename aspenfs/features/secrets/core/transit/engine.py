"""The secrets engine of type `transit`: encryption, signatures and hashes as a service, under
Vault's paths.
"""

from dataclasses import replace
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor, run_inline
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.transit.backup import read_backup, write_backup
from aspenfs.features.secrets.core.transit.batch import BatchItems
from aspenfs.features.secrets.core.transit.encryption import ABSENT, EncryptionHandlers
from aspenfs.features.secrets.core.transit.hash_and_random import hash_input, random_bytes
from aspenfs.features.secrets.core.transit.key_import import KeyImportHandlers
from aspenfs.features.secrets.core.transit.key_management import (
    KeyManagementHandlers,
    check_deletion,
    read_new,
)
from aspenfs.features.secrets.core.transit.keys import KEYS, ROTATIONS, BackupInfo, TransitKey, is_name
from aspenfs.features.secrets.core.transit.keystore import KeyStore, StoredKey
from aspenfs.features.secrets.core.transit.keytypes import DEFAULT_TYPE, find_type
from aspenfs.features.secrets.core.transit.routes import ROUTES, unused_with
from aspenfs.features.secrets.core.transit.signatures import SignatureHandlers
from aspenfs.seams import Clock, Entropy

CONFIG: Final = "config/keys"
_WITH_KEY: Final = ("encrypt", "decrypt", "rewrap", "datakey", "sign", "verify", "hmac")
_WRITES: Final = (SecretsOperation.CREATE, SecretsOperation.UPDATE)


class TransitEngine:
    """The transit engine of one mount. `work` runs RSA key generation and long batches off the event loop."""

    def __init__(
        self, storage: EngineStorage, clock: Clock, entropy: Entropy, work: Executor = run_inline
    ) -> None:
        self._storage = storage
        self._clock = clock
        self._entropy = entropy
        self._work = work
        self._keys = KeyStore(storage, clock, entropy, work)
        self._management = KeyManagementHandlers(self._keys, work)
        self._encryption = EncryptionHandlers(self._keys, entropy, work)
        self._signatures = SignatureHandlers(self._keys, work)
        self._imports = KeyImportHandlers(self._keys, work)

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        return await ROUTES.answer(request, self._handle)

    async def _handle(self, request: SecretsRequest) -> SecretsResponse:
        """Dispatches a request whose path, verb and fields were validated against `ROUTES`."""
        parts = request.path.strip("/").split("/")
        data = request.data
        if parts[0] not in _WITH_KEY:
            return await self._manage(parts, request.operation, data)
        response = await self._serve(parts, request.operation, data)
        stored = await self._keys.find(parts[2] if parts[0] == "datakey" else parts[1])
        warnings = unused_with(stored.key, parts, data) if stored is not None else ()
        return replace(response, warnings=[*response.warnings, *warnings]) if warnings else response

    async def _serve(self, parts: list[str], operation: SecretsOperation, data: JSON) -> SecretsResponse:
        match parts:
            case ["encrypt", name]:
                return await self._encrypt(name, operation, data)
            case ["decrypt", name]:
                return await self._encryption.decrypt(name, data)
            case ["rewrap", name]:
                return await self._encryption.rewrap(name, data)
            case ["datakey", kind, name]:
                return await self._encryption.data_key(name, kind, data)
            case ["sign", name, *rest]:
                return await self._signatures.sign(name, "".join(rest), data)
            case ["verify", name, *rest]:
                return await self._signatures.verify(name, "".join(rest), data)
            case ["hmac", name, *rest]:
                return await self._signatures.hmac(name, "".join(rest), data)
        raise AssertionError(f"the transit route {parts[0]} has no handler")

    async def exists(self, path: str) -> bool:
        """Returns False only for `encrypt` with a missing key: creating it needs the `create` capability, as
        in Vault.
        """
        kind, _, name = path.partition("/")
        return kind != "encrypt" or not is_name(name) or self._storage.stat(KEYS + name) is not None

    async def tidy(self, now_ns: int) -> None:
        """Rotates the keys whose `auto_rotate_period` has passed, and finishes interrupted removals of
        versions.
        """
        try:
            await self.keep_up(now_ns)
        finally:  # also if one key is damaged
            await self._keys.finish_removals(now_ns)

    async def keep_up(self, now_ns: int) -> None:
        """Rotates the keys that are due."""

        def is_due(key: TransitKey) -> bool:
            period_ns = key.auto_rotate_period_s * 10**9
            return 0 < period_ns <= now_ns - key.rotated_ns

        damaged = None
        for name in self._storage.names(ROTATIONS):
            try:
                await self._keys.rotate(name, "", is_due)
            except errors.Conflict, errors.InvalidArgument:
                continue  # deleted, or changed by somebody: it is looked at again in a minute
            except errors.Corrupt as error:
                damaged = error  # raised at the end, so that the other keys are still rotated
        if damaged is not None:
            raise damaged

    # --- key management, and operations without a key ---

    async def _manage(self, parts: list[str], operation: SecretsOperation, data: JSON) -> SecretsResponse:
        """Hands a request to its handler, by the parts of its path. The caller has checked the route."""
        writes = operation in _WRITES
        match parts:
            case ["keys"]:
                return self._list(data)
            case ["keys", name] if writes:
                return await self._management.create(name, data)
            case ["keys", name] if operation is SecretsOperation.READ:
                return await self._management.show(name, fields.decoded(data, "context", b""))
            case ["keys", name]:
                absent = f"error deleting policy {name}: could not delete key; not found"
                await self._keys.remove(name, check_deletion, absent)
                return DONE
            case ["keys", name, "config"]:
                return await self._management.configure(name, data)
            case ["keys", name, "rotate"]:
                await self._keys.rotate(name, "key not found")
                return await self._management.show(name)
            case ["keys", name, "trim"]:
                return await self._management.trim(name, data)
            case ["keys", name, "import"]:
                await self._imports.create(name, data)
                warnings = unused(data, "context", "a derived key takes its context with each request")
                return SecretsResponse(warnings=warnings) if warnings else DONE
            case ["keys", name, "import_version"]:
                await self._imports.add_version(name, data)
                return DONE
            case ["wrapping_key"]:
                return SecretsResponse(data={"public_key": await self._imports.public_key()})
            case ["config", "keys"]:
                return await self._configure(data if writes else None)
            case ["export", kind, name, *rest]:
                return await self._management.export(kind, name, "".join(rest), data)
            case ["backup", name]:
                return await self._backup(name)
            case ["restore", *rest]:
                return await self._restore("/".join(rest) or fields.text(data, "name", ""), data)
            case ["hash", *rest]:
                return hash_input("".join(rest), data)
            case ["random", *rest]:
                return random_bytes(tuple(rest), data, self._entropy)
        raise AssertionError(f"the transit route {parts[0]} has no handler")

    def _list(self, data: JSON) -> SecretsResponse:
        limit = max(fields.integer(data, "limit"), 0)
        names = self._storage.names(KEYS, after=fields.text(data, "after", ""), limit=limit)
        if not names:
            raise errors.NotFound
        return SecretsResponse(data={"keys": names})

    async def _configure(self, data: JSON | None) -> SecretsResponse:
        """Reads or, given `data`, writes `disable_upsert`, which stops `encrypt` from creating keys. A row
        means true.
        """
        disabled = self._storage.stat(CONFIG) is not None
        if data is not None and fields.boolean(data, "disable_upsert") != disabled:
            disabled = not disabled
            await self._storage.commit({CONFIG: b"disable_upsert" if disabled else None})
        return SecretsResponse(data={"disable_upsert": disabled})

    async def _encrypt(self, name: str, operation: SecretsOperation, data: JSON) -> SecretsResponse:
        stored = await self._keys.find(name)
        if stored is None:
            if operation is not SecretsOperation.CREATE or self._storage.stat(CONFIG) is not None:
                raise errors.InvalidArgument(ABSENT)
            stored = await self._upsert(name, data)
        return await self._encryption.encrypt(stored, data)

    async def _upsert(self, name: str, data: JSON) -> StoredKey:
        """Creates the missing key for an `encrypt` request. It is a derived key if the items have a
        context.
        """
        type_name = fields.text(data, "type", DEFAULT_TYPE)
        if not find_type(type_name).is_convergent:
            raise errors.InvalidArgument(f"key type {type_name} not supported for this operation")
        wanted = {
            "type": type_name,
            "derived": BatchItems.of(data).have_context(),
            "convergent_encryption": data.get("convergent_encryption"),
        }
        await self._keys.create(read_new(name, wanted))
        stored = await self._keys.find(name)
        if stored is None:
            raise errors.InvalidArgument(ABSENT)
        return stored

    # --- backups: refusals have the status 500, as in Vault ---

    async def _backup(self, name: str) -> SecretsResponse:
        stored = await self._keys.find(name)
        if stored is None:
            return _refused(f'key "{name}" not found')
        if not stored.key.exportable:
            return _refused("exporting is disallowed on the policy")
        if not stored.key.allow_plaintext_backup:
            return _refused("plaintext backup is disallowed on the policy")
        event = BackupInfo(time_ns=self._clock.time_ns(), version=stored.key.latest_version)
        key = await self._keys.change(name, lambda key: replace(key, backup=event), f'key "{name}" not found')
        versions = await self._keys.all_versions(key)
        return SecretsResponse(data={"backup": await self._work(lambda: write_backup(key, versions))})

    async def _restore(self, name: str, data: JSON) -> SecretsResponse:
        text = fields.text(data, "backup", "")
        if not text:
            raise errors.InvalidArgument("'backup' must be supplied")
        if "/" in name:
            raise errors.InvalidArgument("key names cannot be paths")
        key, versions = await self._work(lambda: read_backup(text, name, self._entropy))
        event = BackupInfo(time_ns=self._clock.time_ns(), version=key.latest_version)
        key = replace(key, restore=event)
        if not await self._keys.restore(key, versions, force=fields.boolean(data, "force")):
            return _refused(f'key "{key.name}" already exists')
        return DONE


def _refused(text: str) -> SecretsResponse:
    return SecretsResponse(status=500, errors=(text,))
