"""KV version 1: one value for each secret, at MOUNT/PATH itself.

Its rows are those of version 2 with one version kept. So listings, files and events need no second form, and
a mount becomes version 2 without a change of its rows.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.engine_types import FolderEngine
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    SecretLease,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import ANY, NONE, ApiRoute, Fields, RouteTable
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.kv.folders import KvFolders
from aspenfs.features.secrets.core.kv.rows import KvSettings, StoredFields, UnlinkFields
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.seams import Clock

_LIST: Final = Fields("after limit", read_snapshot_id="")
ROUTES: Final = RouteTable(
    ApiRoute("{path*}", read=Fields(read_snapshot_id=""), create=ANY, update=ANY, delete=NONE, list=_LIST),
    ApiRoute("", read=NONE, list=_LIST),
)


class UnversionedEngine(FolderEngine):
    """The engine of a KV version 1 mount. `default_ttl_s` returns the mount's default lease TTL."""

    def __init__(self, storage: EngineStorage, clock: Clock, default_ttl_s: Callable[[], int]) -> None:
        self.versions = VersionStore(storage, clock, KvSettings(max_versions=1))
        self._default_ttl_s = default_ttl_s
        self.folders: KvFolders = KvFolders(self.versions, "")

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        return await ROUTES.answer(request, self._handle)

    async def _handle(self, request: SecretsRequest) -> SecretsResponse:
        path = request.path
        data = request.data
        match request.operation:
            case SecretsOperation.LIST:
                return self.versions.listed(path, data)
            case SecretsOperation.READ:
                version = await self.versions.read(path) if path else None
                if version is None or version.value is None:
                    raise errors.NotFound
                secret = version.value.fields()
                return SecretsResponse(
                    data=secret, version=version.number, lease=SecretLease(duration_s=self._ttl_s(secret))
                )
            case SecretsOperation.DELETE:
                await self.versions.remove(path, must_exist=isinstance(data, UnlinkFields))
                return DONE
        if not data and not isinstance(data, StoredFields):  # a file may hold `{}`
            raise errors.InvalidArgument("missing data fields")
        number, _ = await self.versions.write_fields(path, data, keeps_history=False)
        return SecretsResponse(version=number)

    def _ttl_s(self, secret: JSON) -> int:
        """Returns the `lease_duration`, a hint for when clients should reread the secret. As in Vault,
        nothing expires.
        """
        with suppress(errors.InvalidArgument):
            if seconds := fields.duration_s(secret, "ttl" if "ttl" in secret else "lease"):
                return seconds
        return self._default_ttl_s()

    async def exists(self, path: str) -> bool:
        return not path or self.versions.has(path)

    async def tidy(self, now_ns: int) -> None:
        await self.versions.drop_erasures(now_ns)  # its secrets themselves never expire
