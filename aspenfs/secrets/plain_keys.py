"""PlainKeys: the keys of `kv/`, for those whom a policy allows.

They are in clear, as `kv/` and `aspen kv` have them. So a directory of `kv/` can be closed to everybody but
root, and opened by policy: `aspen secrets guard`. Policies name the key app/db as `keys/app/db`.
"""

from collections.abc import Sequence
from typing import Final

from aspenfs import errors, limits
from aspenfs.kv.keys import KEYS
from aspenfs.kv.store import Store
from aspenfs.kv.types import Record, delete, put
from aspenfs.secrets import fields
from aspenfs.secrets.kv.rows import RAW, StoredFields, Value
from aspenfs.secrets.listing import names_below
from aspenfs.secrets.request import DONE, JSON, Operation, Request, Response
from aspenfs.secrets.schema import NONE, Fields, Route, Table

_WRITE: Final = Fields("value encoding")
ROUTES: Final = Table(
    Route("{key*}", read=NONE, create=_WRITE, update=_WRITE, delete=NONE, list=NONE),
    Route("", read=NONE, update=_WRITE, list=NONE),
)


class PlainKeys:
    """`Engine`."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def get(self, path: str) -> Record | None:
        return self._store.get(KEYS + path.encode())

    def names(self, path: str, after: str = "", limit: int = 0) -> Sequence[str]:
        """What lies directly below `path`, directories with '/' at the end. Names that are no text are left
        out."""
        parent = KEYS + (path.encode() + b"/" if path else b"")
        return names_below(self._store, parent, after, limit)

    async def write(self, path: str, value: bytes) -> None:
        if not path:
            raise errors.InvalidArgument("a key needs a name")
        if len(value) > limits.VALUE_BYTES_MAX:
            raise errors.TooLarge(f"{path}: {len(value)} bytes; {limits.VALUE_BYTES_MAX} are possible")
        await self._change(put(KEYS + path.encode(), value))

    async def delete(self, path: str) -> None:
        await self._change(delete(KEYS + path.encode()))

    async def _change(self, operation: tuple[object, ...]) -> None:
        result = await self._store.txn([], [operation])
        await self._store.committed(result.revision)

    # --- Engine ---

    async def handle(self, request: Request) -> Response:
        return await ROUTES.answer(request, self._handle)

    async def _handle(self, request: Request) -> Response:
        path = request.path.rstrip("/")
        match request.operation:
            case Operation.LIST:
                names = self.names(path)
                if not names:
                    raise errors.NotFound
                return Response(data={"keys": names})
            case Operation.READ:
                record = self.get(path)
                if record is None:
                    raise errors.NotFound
                return Response(data=Value(RAW, record.value).fields())
            case Operation.CREATE | Operation.UPDATE:
                await self.write(path, _value_in(request.data))
            case Operation.DELETE:
                await self.delete(path)
        return DONE

    async def exists(self, path: str) -> bool:
        return self.get(path) is not None

    async def tidy(self, now_ns: int) -> None:
        pass


def _value_in(data: JSON) -> bytes:
    """Bytes that are no text come as they are read: in base64, with the field `encoding`."""
    if isinstance(data, StoredFields):
        return data.value.content
    encoding = fields.text(data, "encoding", "")
    if encoding not in ("", "base64"):
        raise errors.InvalidArgument("encoding: can only be base64")
    return fields.decoded(data, "value") if encoding else fields.text(data, "value").encode()
