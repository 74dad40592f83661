"""The encoding of a Record in the state database, in state transfers and in state hashes.

    u8 format (1), u8 flags, u16 ordinal, u64 create revision, u64 mod revision, u64 version,
    [flag 1: i64 lease] [flag 2: u32 n, then n bytes of msgpack map sorted by name], value to the end

All little-endian. Equal records have equal bytes. Packing and unpacking a record without lease and
attributes costs about a microsecond: it is on the path of every lookup.
"""

from struct import Struct
from struct import error as StructError

import msgpack

from aspenfs import errors
from aspenfs.state_machine.state import Unloaded
from aspenfs.state_machine.types import NO_ATTRIBUTES, Record

FORMAT = 1
_LEASED = 1
_ATTRIBUTED = 2
_HEADER = Struct("<BBHQQQ")
_LEASE = Struct("<q")
_LENGTH = Struct("<I")
_PLAIN = FORMAT  # format and flags of a plain record, read as one little-endian u16
_FIRST = Struct("<HHQQQ")
_pack = _FIRST.pack
_unpack = _FIRST.unpack_from
_head = _HEADER.size
_new = tuple.__new__
# A new packer costs more than the rest of a record. Several threads pack, so each takes one from this list.
_idle_packers: list[msgpack.Packer] = []


def pack(record: Record) -> bytes:
    """Encodes a record."""
    value, create, mod, version, lease, ordinal, attributes = record
    if not lease and not attributes:
        return _pack(_PLAIN, ordinal, create, mod, version) + value
    flags = 0
    parts = [b""]  # the header takes this place once the flags are known
    if lease:
        flags |= _LEASED
        parts.append(_LEASE.pack(lease))
    if attributes:
        flags |= _ATTRIBUTED
        try:
            packer = _idle_packers.pop()
        except IndexError:
            packer = msgpack.Packer()
        packed = packer.pack_map_pairs(sorted(attributes.items()))
        _idle_packers.append(packer)
        parts += (_LENGTH.pack(len(packed)), packed)
    parts[0] = _HEADER.pack(FORMAT, flags, ordinal, create, mod, version)
    parts.append(value)
    return b"".join(parts)


def unpack(data: bytes | memoryview, start: int = 0, end: int | None = None) -> Record:
    """Decodes the record in `data[start:end]`, without keeping a reference to `data`. Raises Corrupt."""
    try:
        first, ordinal, create, mod, version = _unpack(data, start)
    except StructError as error:
        raise _corrupt(f"the record is truncated: {len(data)} bytes") from error
    if first == _PLAIN:
        value = bytes(data[start + _head : end])
        return _new(Record, (value, create, mod, version, 0, ordinal, NO_ATTRIBUTES))
    return _unpack_full(data[start:end], first, (create, mod, version), ordinal)


def unpack_head(data: memoryview) -> Record:
    """Decodes a record of at least 40 bytes, with an `Unloaded` value. Raises Corrupt."""
    # `data[1]` has the flags, and `end` becomes the offset of the value.
    end = _head + (_LEASE.size if data[1] & _LEASED else 0)
    if data[1] & _ATTRIBUTED:
        end += _LENGTH.size + _LENGTH.unpack_from(data, end)[0]
    return _new(Record, (Unloaded(len(data) - end), *unpack(data, 0, end)[1:]))


def _unpack_full(data: bytes | memoryview, first: int, counts: tuple[int, int, int], ordinal: int) -> Record:
    """Decodes a record with a lease or attributes. `first` has its format and flags, and `counts` its two
    revisions and its version.
    """
    flags = first >> 8
    if first & 0xFF != FORMAT or flags & ~(_LEASED | _ATTRIBUTED):
        raise _corrupt(f"unknown record format {first & 0xFF}, flags {flags}")
    lease = 0
    attributes = NO_ATTRIBUTES
    offset = _head
    try:
        if flags & _LEASED:
            (lease,) = _LEASE.unpack_from(data, offset)
            offset += 8
        if flags & _ATTRIBUTED:
            (size,) = _LENGTH.unpack_from(data, offset)
            offset += 4
            attributes = msgpack.unpackb(data[offset : offset + size])
            offset += size
            if type(attributes) is not dict:
                raise _corrupt("the attributes of a record are not a map")
    except (StructError, ValueError, TypeError, msgpack.UnpackException) as error:
        raise _corrupt(f"invalid attributes or lease in a record: {error}") from error
    return _new(Record, (bytes(data[offset:]), *counts, lease, ordinal, attributes))


def _corrupt(cause: str) -> errors.Corrupt:
    return errors.Corrupt("state record", 0, cause, "run `aspen check`")
