"""`KeyRecord`, the one description of a key, and each form in which it is sent or printed.

    control socket   a list                  `wire_record`, `record_from_wire`
    login            JSON, bytes in base64   `login_record`, `record_from_login`
    `--json`         JSON, bytes as text     `record_json`
    web pages        the record itself       `describe_key`

Add a field at the end of `KeyRecord`, with a default, because older daemons do not send it. Then add it to
each form in this file; `tests/control/test_key_record.py` fails for a form that lacks it.
"""

from binascii import a2b_base64, b2a_base64
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from aspenfs.formats.display import utc
from aspenfs.formats.text import json_bytes

if TYPE_CHECKING:
    from aspenfs.state_machine.types import Record


class KeyRecord(NamedTuple):
    """A key with its value and metadata. `value` is None if it was not requested; `size` may then be None
    too.
    """

    key: bytes
    value: bytes | None
    size: int | None
    create_revision: int
    mod_revision: int
    version: int
    lease: int
    attributes: dict[str, Any]

    @property
    def mtime_ns(self) -> int | None:
        """The time of the last write in ns since the epoch, or None if the writer did not record it."""
        mtime = self.attributes.get("mtime")
        return mtime if isinstance(mtime, int) else None


WireRecord = list[Any]  # the fields of a `KeyRecord` in their order; a plain list, for the speed of listings
WIRE_KEY: Final = KeyRecord._fields.index("key")
WIRE_SIZE: Final = KeyRecord._fields.index("size")
WIRE_MOD_REVISION: Final = KeyRecord._fields.index("mod_revision")
WIRE_ATTRIBUTES: Final = KeyRecord._fields.index("attributes")
_FIELD_COUNT: Final = len(KeyRecord._fields)


def wire_record(key: bytes, row: Record | None, *, keys_only: bool = False) -> WireRecord:
    """Describes a row of the store for the control socket. An absent key is just [key].

    `key` lacks the store's prefix. With `keys_only`, the value and the size are None.
    """
    if row is None:
        return [key]
    value = None if keys_only else row.value
    size = None if keys_only else len(row.value)
    return [
        key,
        value,
        size,
        row.create_revision,
        row.mod_revision,
        row.version,
        row.lease,
        dict(row.attributes),
    ]


def record_from_wire(fields: WireRecord) -> KeyRecord:
    """Decodes a record of the control socket, ignoring fields that newer daemons may add."""
    return KeyRecord(*fields[:_FIELD_COUNT])


def describe_key(key: bytes, row: Record, *, with_value: bool) -> KeyRecord:
    """Returns the record of a row of the store for a login or a web page.

    It has the size even if it lacks the value. Of the attributes it has only the time, since neither a login
    nor a page shows owners, modes or extended attributes.
    """
    record = record_from_wire(wire_record(key, row))
    return record._replace(value=row.value if with_value else None, attributes={"mtime": record.mtime_ns})


def login_record(record: KeyRecord) -> dict[str, object]:
    """Returns a record as /api/v1/kv/ sends it."""
    return {
        "key": _base64(record.key),
        "value": None if record.value is None else _base64(record.value),
        "size": record.size,
        "create_revision": record.create_revision,
        "mod_revision": record.mod_revision,
        "version": record.version,
        "lease": record.lease,
        "mtime_ns": record.mtime_ns,
    }


def record_from_login(fields: Mapping[str, Any]) -> KeyRecord:
    """Decodes a record of /api/v1/kv/. A key that the login may list but not read has only its name."""
    value = fields.get("value")
    return KeyRecord(
        key=a2b_base64(fields["key"]),
        value=None if value is None else a2b_base64(value),
        size=fields.get("size"),
        create_revision=fields.get("create_revision", 0),
        mod_revision=fields.get("mod_revision", 0),
        version=fields.get("version", 0),
        lease=fields.get("lease", 0),
        attributes={"mtime": fields.get("mtime_ns")},
    )


def record_json(record: KeyRecord) -> dict[str, Any]:
    """Returns a record in the form that every `--json` of `aspen kv` prints."""
    body: dict[str, Any] = json_bytes("key", record.key)
    if record.value is not None:
        body |= json_bytes("value", record.value)
    if record.size is not None:
        body["size"] = record.size
    body |= {
        "create_revision": record.create_revision,
        "mod_revision": record.mod_revision,
        "version": record.version,
        "lease": record.lease,
    }
    if record.mtime_ns is not None:
        body["mtime"] = utc(record.mtime_ns)
    return body


def _base64(data: bytes) -> str:
    return b2a_base64(data, newline=False).decode()
