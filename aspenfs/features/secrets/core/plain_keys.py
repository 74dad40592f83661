"""The engine at keys/: access to the keys of `kv/`, controlled by policies.

The values stay unencrypted, as `kv/` and `aspen kv` see them. So a directory of `kv/` can be closed to
everybody but root and then opened by policy (`aspen secrets guard`). Policies name the key app/db as
`keys/app/db`.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from aspenfs import errors, limits
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.listing import names_below, raw_names
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields, RouteTable
from aspenfs.features.secrets.core.kv.rows import (
    RAW,
    Fence,
    KeyAttributes,
    SecretValue,
    Source,
    StoredFields,
    UnlinkFields,
    guards_only,
    no_changes,
)
from aspenfs.seams import Clock
from aspenfs.state_machine.key_files.departures import Departures
from aspenfs.state_machine.key_files.symlinks import MODE, as_regular_file
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.txn import holds_for
from aspenfs.state_machine.types import (
    EQUAL,
    GREATER,
    Compare,
    Record,
    compare_create_revision,
    compare_mod_revision,
    delete,
    merge,
    prefix_end,
    set_attributes,
    update,
)

MOUNT: Final = EngineMount("keys", "keys", "0000000000000005", "the keys of kv/, by policy")

_PAGE: Final = 256  # names read at a time
_WRITE: Final = Fields("value encoding")
ROUTES: Final = RouteTable(
    ApiRoute("{key*}", read=NONE, create=_WRITE, update=_WRITE, delete=NONE, list=NONE),
    ApiRoute("", read=NONE, update=_WRITE, list=NONE),
)


class PlainKeys:
    """The `SecretsEngine` that reads and writes the unencrypted keys of `kv/`."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._departures: dict[int | None, Departures] = {}  # by uid, since any reader can try a rename

    def get(self, path: str) -> Record | None:
        return self._store.get(_key(path))

    def names(self, path: str, after: str = "", limit: int = 0) -> Sequence[str]:
        """Returns the names directly below `path`; directories end with '/'. Names that are not UTF-8 are
        omitted.
        """
        parent = KEYS + (path.encode() + b"/" if path else b"")
        return names_below(self._store, parent, after, limit)

    def components(self, prefix: bytes, first: bytes = b"") -> Iterator[bytes]:
        """Yields what follows `prefix` in the keys, up to and with the next '/', from `first` on."""
        return raw_names(self._store, KEYS + prefix, KEYS + prefix + first)

    def walk(self, prefix: bytes, after: bytes = b"") -> Iterator[bytes]:
        """Yields all that follows `prefix` in the keys, behind `after`. It loads no values."""
        begin = KEYS + prefix
        start = begin + after + b"\0" if after else begin
        while page := self._store.range(start, prefix_end(begin), limit=_PAGE, keys_only=True):
            yield from (key[len(begin) :] for key, _ in page)
            start = page[-1][0] + b"\0"

    async def write(
        self,
        path: str,
        value: bytes,
        seen: int | None = None,
        source: Source | None = None,
        fence: Fence = guards_only,
        lock_number: int = 0,
        attributes: KeyAttributes = no_changes,
    ) -> int:
        """Writes a key, and returns its new revision.

        Raises Conflict unless `seen` is None or the key's present revision; 0 means absent.

        `source`, `fence`, `lock_number` and `attributes` are as in `StoredFields`.
        """
        if not path:
            raise errors.InvalidArgument("the key name must not be empty")
        if len(value) > limits.VALUE_BYTES_MAX:
            raise errors.TooLarge(
                f"{path} is too large: {len(value)} bytes, the limit is {limits.VALUE_BYTES_MAX}"
            )
        key = _key(path)
        unchanged = [] if seen is None else [compare_mod_revision(key, EQUAL, seen)]
        changes = as_regular_file(self._store, key)
        changes.update(mtime=self._clock.time_ns(), ctime=b"", atime=b"")  # as for a replacement in kv/
        if lock_number:
            changes["lock"] = lock_number
        removal = []
        if source is not None:
            source_path, source_revision = source
            unchanged.append(compare_mod_revision(_key(source_path), EQUAL, source_revision))
            removal.append(delete(_key(source_path)))
        retry = Retry()
        while retry.attempt():
            fences = await fence()
            held = self._store.get(key)
            wanted = attributes(held)
            operations = [update(key, value, 0, {**changes, **wanted}), *removal]
            same_key = [] if attributes is no_changes else [_still(key, held, sets_mode=MODE in wanted)]
            try:
                return await self._change(operations, [*unchanged, *same_key, *fences])
            except errors.Conflict:
                were_locks_reclaimed = await fence() != fences
                is_same_key = all(holds_for(self._store.get(key), compare) for compare in same_key)
                # Without other conditions, the key has come and gone again since this attempt looked at it.
                has_other_conditions = bool(unchanged or fences)
                if is_same_key and has_other_conditions and not were_locks_reclaimed:
                    raise

    async def set_mode(self, path: str, mode: int, seen: int) -> int:
        """Sets a key's mode, and returns its new revision. Raises Conflict unless it is at `seen`."""
        change = merge(_key(path), set_attributes({MODE: mode}))
        return await self._change([change], [compare_mod_revision(_key(path), EQUAL, seen)])

    def expect_departure(self, uid: int, path: bytes) -> None:
        self._departures.setdefault(uid, Departures(self._store)).expect(path)

    async def mark_departure(self, uid: int | None, path: str) -> None:
        """Marks a key as moved away, if its coming deletion seems to be the end of this user's mv(1)."""
        key = _key(path)
        departures = self._departures.get(uid)
        if not departures or (record := self.get(path)) is None:
            return
        if mark := departures.mark_for(key, record):
            await self._store.txn([compare_mod_revision(key, EQUAL, record.mod_revision)], [mark])

    async def delete(self, path: str, *, must_exist: bool = False) -> None:
        """Deletes a key. With `must_exist`, it raises NotFound if there is none."""
        key = _key(path)
        exists = [compare_create_revision(key, GREATER, 0)] if must_exist else []
        retry = Retry()
        while retry.attempt():
            if must_exist and self._store.get(key) is None:
                raise errors.NotFound(path)
            with suppress(errors.Conflict):  # the key is gone, or its locks are being reclaimed or lost
                await self._change([delete(key)], [*exists, *await guards_only()])
                return

    async def _change(
        self, operations: Sequence[tuple[object, ...]], compares: Sequence[Compare] = ()
    ) -> int:
        result = await self._store.txn([*compares], [*operations])
        if not result.succeeded:
            await self._store.barrier()
            raise errors.Conflict("the key has changed since it was opened")
        await self._store.committed(result.revision)
        return result.revision

    # --- Engine ---

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        return await ROUTES.answer(request, self._handle)

    async def _handle(self, request: SecretsRequest) -> SecretsResponse:
        path = request.path
        match request.operation:
            case SecretsOperation.LIST:
                names = self.names(path)
                if not names:
                    raise errors.NotFound
                return SecretsResponse(data={"keys": names})
            case SecretsOperation.READ:
                record = self.get(path)
                if record is None:
                    raise errors.NotFound
                return SecretsResponse(data=SecretValue(RAW, record.value).fields())
            case SecretsOperation.CREATE | SecretsOperation.UPDATE:
                if isinstance(data := request.data, StoredFields):
                    revision = await self.write(
                        path,
                        data.value.content,
                        data.stamp,
                        data.source,
                        data.fence,
                        data.lock_number,
                        data.attributes,
                    )
                    return SecretsResponse(version=revision)
                await self.write(path, _value_in(data))
            case SecretsOperation.DELETE:
                await self.delete(path, must_exist=isinstance(request.data, UnlinkFields))
        return DONE

    async def exists(self, path: str) -> bool:
        return self.get(path) is not None

    async def tidy(self, now_ns: int) -> None:
        pass


def _key(path: str) -> bytes:
    return KEYS + path.encode(errors="surrogateescape")


def _still(key: bytes, held: Record | None, *, sets_mode: bool) -> Compare:
    """Returns the compare that holds while the attributes that were chosen for `held` are right."""
    if held is not None and sets_mode:
        return compare_mod_revision(key, EQUAL, held.mod_revision)
    return compare_create_revision(key, EQUAL, held.create_revision if held else 0)


def _value_in(data: JSON) -> bytes:
    """Returns the value that a write request carries. Binary values come in base64, marked by the field
    `encoding`.
    """
    encoding = fields.text(data, "encoding", "")
    if encoding not in ("", "base64"):
        raise errors.InvalidArgument("encoding: must be base64")
    return fields.decoded(data, "value") if encoding else fields.text(data, "value").encode()
