"""sys/root-key/exposed: lists what stays useful to a thief of the root key after that key is replaced.

It reads only the names of rows. A secrets engine names its rows in `EngineType.exposed`.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Final

from aspenfs.features.access.core import fields
from aspenfs.features.access.core.engine_types import ExposedRows
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.access.core.unsealed import UnsealedCore

PAGE_ITEMS: Final = 500  # with the longest names, a page stays far below the size of a control message
_BUILT_IN: Final[Mapping[str, Sequence[ExposedRows]]] = {
    "token": [
        ExposedRows("accessor/", "tokens, by accessor", "revoke those that were used on the lost host")
    ],
    "wrapping": [ExposedRows("answer/", "wrapped responses", "revoke or change what they contain")],
    "system": [
        ExposedRows("audit/key", "the key of the paths in audit records", "keep the trail private"),
        ExposedRows("export/", "exports' keys for tickets", "remove each export and create it again"),
    ],
    "approle": [ExposedRows("role/", "AppRoles", "give them new role IDs and secret IDs")],
    "userpass": [
        ExposedRows("user/", "hashes of passwords", "set new passwords"),
        ExposedRows("factor/", "second factors", "reset them"),
    ],
    "jwt": [ExposedRows("config", "OIDC client secrets", "change them at the provider")],
}


async def list_exposed(opened: UnsealedCore, data: JSON) -> SecretsResponse:
    """Returns a page of `items`, and in `next` the field `after` for the next page, or None at the end."""
    mounts = sorted((await opened.mounts.table()).values(), key=lambda mount: mount.storage)
    page = list(islice(_items(opened, mounts, fields.text(data, "after", "")), PAGE_ITEMS))
    last = page[-1][0] if len(page) == PAGE_ITEMS else None  # the position of a full page's last item
    return SecretsResponse(data={"items": [item for _, item in page], "next": last})


def _items(opened: UnsealedCore, mounts: Sequence[EngineMount], after: str) -> Iterator[tuple[str, JSON]]:
    """Yields each item with its position, STORAGE/ROW, in ascending order."""
    kinds = {**_BUILT_IN, "oidc": _BUILT_IN["jwt"]}
    kinds |= {name: kind.exposed for name, kind in opened.engine_types.items()}
    first, _, last_row = after.partition("/")
    for mount in (mount for mount in mounts if mount.storage >= first):
        for prefix, kind, advice in sorted(kinds.get(mount.type, ())):
            for row in opened.storage_of(mount).walk(
                prefix, after=last_row if mount.storage == first else ""
            ):
                item = {"kind": kind, "mount": mount.path, "name": row.removeprefix(prefix), "advice": advice}
                yield f"{mount.storage}/{row}", item
