"""Names, encodes and decodes the objects of continuous backups (docs/dev/design/backup.md). It does no I/O.

    points/GENERATION-TIME[-incomplete]    one backup: a `Point`, which names its lists
    parts/TAG-PERIOD                       a list of blocks, a block of rows, or a chunk

Both kinds are `zstd | age`. A part is identified by the BLAKE3 digest of its content, and TAG is a keyed hash
of that digest. PERIOD rises once a period, at a moment that TAG chooses, so the parts are renewed one by one
and no point needs a part that is more than a period older than itself.
"""

import calendar
import re
import time
from collections.abc import Sequence
from compression import zstd
from typing import Any, Final, NamedTuple

import msgpack
from blake3 import blake3

from aspenfs.backup.format import BackupHeader, header_of
from aspenfs.crypto.age.file import AgeIdentity, AgeRecipient, decrypt, encrypt
from aspenfs.errors import Corrupt, InvalidArgument
from aspenfs.limits import BACKUP_FRAME_BYTES_MAX, BUCKET_ANSWER_BYTES_MAX
from aspenfs.seams import Entropy
from aspenfs.state_machine import levels

FORMAT: Final = 1
POINTS: Final = "points/"
PARTS: Final = "parts/"
NAME_KEY_BYTES: Final = 32
GENERATION_RANDOM_BYTES: Final = 4  # after its counter: two copies that count in step still differ
PART_BYTES_MAX: Final = BACKUP_FRAME_BYTES_MAX  # of a part's content, so that it fits a frame of an archive
OBJECT_START: Final = b"age-encryption.org/v1\n"
OBJECT_BYTES_MIN: Final = 200  # an age file without content, for one key
POINT_BYTES_MAX: Final = BUCKET_ANSWER_BYTES_MAX
LOST_DIGESTS_MAX: Final = 30_000  # that a point names, in 1 MB; a reader finds the other lost chunks missing

_TAG_BYTES: Final = 16
_STAMP: Final = "%Y%m%dT%H%M%SZ"
_INCOMPLETE: Final = "-incomplete"
_POINT_NAME: Final = re.compile(rf"{POINTS}([0-9a-f]{{16}})-(\d{{8}}T\d{{6}}Z)({_INCOMPLETE})?", re.ASCII)
_PART_NAME: Final = re.compile(rf"{PARTS}[0-9a-f]{{{2 * _TAG_BYTES}}}-\d+", re.ASCII)
_ADVICE: Final = "use another restore point"


class PointName(NamedTuple):
    """What a listing shows of a point, without a key. Later points of one cluster sort later, whatever its
    clocks did.
    """

    generation: int  # 64 bits
    time_s: int  # by the clock of the member that took it
    is_complete: bool

    @property
    def number(self) -> int:
        """The point's number in its series, from 1."""
        return self.generation >> 8 * GENERATION_RANDOM_BYTES

    def __str__(self) -> str:
        stamp = time.strftime(_STAMP, time.gmtime(self.time_s))
        return f"{POINTS}{self.generation:016x}-{stamp}{'' if self.is_complete else _INCOMPLETE}"


class PartEntry(NamedTuple):
    """A block in a list, or a list in a point. Its rows end before the `first_key` of the next entry."""

    first_key: bytes
    digest: bytes


class PartNames(NamedTuple):
    """Gives the names that parts have at one time."""

    key: bytes
    period_s: int
    time_s: int

    def of(self, digest: bytes) -> str:
        tag = blake3(digest, key=self.key).hexdigest(_TAG_BYTES)
        return f"{PARTS}{tag}-{(self.time_s + _offset_s(tag, self.period_s)) // self.period_s}"


class Point(NamedTuple):
    """One backup. The rows of its blocks, in the order of the lists, are the state at `header.index`."""

    header: BackupHeader  # its `rows` and `row_bytes` are exact
    level: int  # the feature level of the rows
    name_key: bytes
    period_s: int
    lists: Sequence[PartEntry]
    chunk_count: int  # including the lost ones
    lost: Sequence[bytes]  # the digests of the chunks that no member could read, in order

    @property
    def names(self) -> PartNames:
        return PartNames(self.name_key, self.period_s, self.header.created_ns // 10**9)


# --- names ---


def name_key(secret: bytes, recipients: Sequence[str]) -> bytes:
    """Returns the key of the parts' names. Other recipients give other names, so they share no part."""
    return blake3(" ".join(sorted(recipients)).encode(), key=secret).digest()


def parse_point_name(name: str) -> PointName | None:
    """Returns None for an object that is no point."""
    match = _POINT_NAME.fullmatch(name)
    if match is None:
        return None
    try:
        time_s = calendar.timegm(time.strptime(match[2], _STAMP))
    except ValueError:
        return None
    return PointName(int(match[1], 16), time_s, is_complete=not match[3])


def is_part_name(name: str) -> bool:
    return _PART_NAME.fullmatch(name) is not None


def covered_times(part_name: str, period_s: int) -> range:
    """Returns the times, in seconds, of the points that would use the part under this name."""
    tag, _, period = part_name.removeprefix(PARTS).partition("-")
    start_s = int(period) * period_s - _offset_s(tag, period_s)
    return range(start_s, start_s + period_s)


def _offset_s(tag: str, period_s: int) -> int:
    """Returns by how much a part's periods are shifted, so that not all parts are renewed at once."""
    return int(tag[:12], 16) % period_s


# --- the layers of an object ---


def seal(content: bytes, recipients: Sequence[AgeRecipient], entropy: Entropy) -> bytes:
    """Compresses and encrypts the content of a part or a point."""
    return b"".join(encrypt([zstd.compress(content)], recipients, entropy))


def unseal(
    body: bytes, identities: Sequence[AgeIdentity], name: str, bytes_max: int = PART_BYTES_MAX
) -> bytes:
    """Returns the content of the object `name`. Anybody can have made it, so check a part's digest.

    Raises AccessDenied if it is encrypted for none of the identities, and Corrupt if it is damaged.
    """
    decompressor = zstd.ZstdDecompressor()
    try:
        content: bytes = decompressor.decompress(b"".join(decrypt([body], identities)), bytes_max + 1)
    except (InvalidArgument, zstd.ZstdError) as error:
        raise _corrupt(name, f"the object is damaged ({error})") from None
    if not decompressor.eof or len(content) > bytes_max:
        raise _corrupt(name, f"the content is truncated or too large (limit {bytes_max} bytes)")
    return content


# --- contents; a block is packed rows (`state_machine/rows.py`), and a chunk is itself ---


def pack_list(blocks: Sequence[PartEntry]) -> bytes:
    return bytes(msgpack.packb(blocks))


def unpack_list(content: bytes, name: str) -> list[PartEntry]:
    """Decodes the list of blocks in the object `name`. Raises Corrupt."""
    return _entries(_unpacked(content, name), name)


def pack_point(point: Point) -> bytes:
    header = point.header._asdict()
    del header["kept_until_ns"]  # a point is never thin
    return bytes(msgpack.packb({"format": FORMAT, **point._asdict(), "header": header}))


def unpack_point(content: bytes, name: str) -> Point:
    """Decodes a point, ignoring unknown fields. Raises Corrupt, also for that of a newer release."""
    fields = _unpacked(content, name)
    match fields:
        case {"format": int(number), "level": int(level)} if number > FORMAT or level > levels.KNOWN:
            cause = f"this program cannot read format {number} at feature level {level}"
            raise Corrupt(name, 0, cause, "use the version of aspenfs that wrote it, or a newer one")
        case {
            "header": header_fields,
            "level": int(level),
            "name_key": bytes(key),
            "period_s": int(period_s),
            "lists": lists,
            "chunk_count": int(chunk_count),
            "lost": list(lost),
        } if header := header_of(header_fields):
            can_name_parts = len(key) == NAME_KEY_BYTES and period_s > 0
            if can_name_parts and level >= levels.FIRST and all(type(digest) is bytes for digest in lost):
                return Point(header, level, key, period_s, _entries(lists, name), chunk_count, lost)
    raise _corrupt(name, "the restore point has missing or invalid fields")


def _entries(pairs: Any, name: str) -> list[PartEntry]:
    if not isinstance(pairs, list):
        raise _corrupt(name, "the list of parts is missing")
    entries = []
    for pair in pairs:
        match pair:
            case [bytes(first_key), bytes(digest)]:
                entries.append(PartEntry(first_key, digest))
            case _:
                raise _corrupt(name, "the list of parts has an invalid entry")
    return entries


def _unpacked(content: bytes, name: str) -> Any:
    try:
        return msgpack.unpackb(content)
    except (ValueError, msgpack.UnpackException) as error:
        raise _corrupt(name, f"invalid msgpack: {error}") from None


def _corrupt(name: str, cause: str) -> Corrupt:
    return Corrupt(name, 0, cause, _ADVICE)
