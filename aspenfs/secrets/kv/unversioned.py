"""KV version 1: one value for each secret, at MOUNT/PATH itself.

Its rows are those of version 2 with one version kept. So listings, files and events need no second form, and
a mount becomes version 2 without a change of its rows.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from aspenfs import errors
from aspenfs.seams import Clock
from aspenfs.secrets import fields
from aspenfs.secrets.kv.rows import Settings, StoredFields, Value
from aspenfs.secrets.kv.versions import Versions
from aspenfs.secrets.request import DONE, JSON, Lease, Operation, Request, Response
from aspenfs.secrets.schema import ANY, NONE, Fields, Route, Table
from aspenfs.secrets.storage import Storage

_LIST: Final = Fields("after limit", read_snapshot_id="")
ROUTES: Final = Table(
    Route("{path*}", read=Fields(read_snapshot_id=""), create=ANY, update=ANY, delete=NONE, list=_LIST),
    Route("", read=NONE, list=_LIST),
)


class UnversionedEngine:
    """`default_ttl_s` gives the mount's default lease TTL."""

    def __init__(self, storage: Storage, clock: Clock, default_ttl_s: Callable[[], int]) -> None:
        self.versions, self._default_ttl_s = Versions(storage, clock, Settings(max_versions=1)), default_ttl_s

    async def handle(self, request: Request) -> Response:
        return await ROUTES.answer(request, self._handle)

    async def _handle(self, request: Request) -> Response:
        path, data = request.path, request.data
        match request.operation:
            case Operation.LIST:
                return self.versions.listed(path, data)
            case Operation.READ:
                found = await self.versions.read(path) if path else None
                if found is None or found.value is None:
                    raise errors.NotFound
                secret = found.value.fields()
                return Response(
                    data=secret, version=found.number, lease=Lease(duration_s=self._ttl_s(secret))
                )
            case Operation.DELETE:
                await self.versions.remove(path)
                return DONE
        if not data and not isinstance(data, StoredFields):  # a file may hold `{}`
            raise errors.InvalidArgument("missing data fields")
        cas = data.cas if isinstance(data, StoredFields) else None
        number, _ = await self.versions.write(path, lambda: Value.of_fields(data), cas)
        return Response(version=number)

    def _ttl_s(self, secret: JSON) -> int:
        """How soon clients should read the secret again. As in Vault, nothing expires."""
        with suppress(errors.InvalidArgument):
            if seconds := fields.duration_s(secret, "ttl" if "ttl" in secret else "lease"):
                return seconds
        return self._default_ttl_s()

    async def exists(self, path: str) -> bool:
        return not path or self.versions.has(path)

    async def tidy(self, now_ns: int) -> None:
        """Nothing expires."""
