"""The fields of a KV secret as files: `a.d/user` is the field `user` of the secret `a`.

`ls -l a.d` looks each field up, so their names and sizes are cached. Their contents never are.
"""

import re
from collections.abc import Mapping
from typing import Final

from aspenfs import errors
from aspenfs.features.secrets.core.kv.live_secrets import is_live
from aspenfs.features.secrets.core.kv.rows import SecretValue, value_row
from aspenfs.features.secrets.core.kv.versions import VersionStore
from aspenfs.formats import exact_json
from aspenfs.limits import MIB
from aspenfs.lru import Lru

_NAME: Final = re.compile(r"[^/\0\ud800-\udfff]+")  # JSON may have lone surrogates, which UTF-8 has not
_BYTES_KEPT: Final = 20 * MIB  # enough for the largest secret, even if its fields are tiny
_FIELD_BYTES: Final = 100  # of a name's object and its place in the table, without the name's text


class FieldSizes:
    """The names and sizes of the fields of one mount's secrets. The caller checks the policies."""

    def __init__(self, versions: VersionStore) -> None:
        self._versions = versions
        # Maps a secret to the revision of the row that was last parsed, and to the sizes of its fields.
        self._parsed: Lru[str, tuple[int, Mapping[str, int]]] = Lru.of_bytes(_BYTES_KEPT)

    async def of(self, secret: str) -> Mapping[str, int] | None:
        """Returns the size of each file by its name, or None unless the newest version can be read."""
        metadata = await self._versions.metadata(secret)
        if metadata is None or not is_live(metadata, self._versions.clock.time_ns()):
            self._parsed.drop(secret)
            return None
        storage = self._versions.storage
        row = value_row(secret, metadata.current)
        revision, sizes = self._parsed.get(secret) or (None, {})
        if (stat := storage.stat(row)) is not None and stat.revision == revision:
            return sizes
        if (entry := await storage.get(row)) is None:  # it was pruned or destroyed meanwhile
            return None
        fields = SecretValue(kind=entry.value[0], content=entry.value[1:]).fields()
        sizes = {name: len(_content(field)) for name, field in fields.items() if _is_name(name)}
        memory_bytes = sum(_FIELD_BYTES + len(name) for name in sizes)
        self._parsed.keep(secret, (entry.revision, sizes), memory_bytes)
        return sizes


def field_file(value: SecretValue, name: str) -> bytes:
    """Returns the content of one field's file. Raises NotFound."""
    fields = value.fields()
    if name not in fields or not _is_name(name):
        raise errors.NotFound(name)
    return _content(fields[name])


def _content(value: object) -> bytes:
    """Returns the content of a field's file: a string as it is, any other value as JSON."""
    return (
        value.encode(errors="surrogatepass") if isinstance(value, str) else exact_json.dumps(value).encode()
    )


def _is_name(field: str) -> bool:
    return field not in (".", "..") and _NAME.fullmatch(field) is not None
