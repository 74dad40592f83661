"""The rows of changes and channels, and how Pijul spells names and states (docs/dev/design/forge.md).

A change's *name* is its BLAKE3 hash of 32 bytes.
"""

import base64
import re
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

import msgpack
lazy from nacl.bindings import crypto_scalarmult_ed25519_base_noclamp

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.state_machine.types import Edit, append, patch

MAIN: Final = "main"
CHANNEL_ID_BYTES: Final = 16
CHANNEL_NAME: Final = re.compile(r"\w[\w.+-]{0,99}", re.ASCII)
_SPELLED: Final = re.compile("[A-Z2-7]{53}")
# A channel's row has its format, id and next position, and then a position and a name for each entry.
_HEAD: Final = struct.Struct("<B16sI")
_ENTRY: Final = struct.Struct("<I32s")
_REPLACED: Final = 2**32 - 1  # in place of a position
_GROUP_ORDER: Final = 2**252 + 27742317777372353535851937790883648493  # of Ed25519: RFC 8032 §5.1


def spell(raw: bytes) -> str:
    """Returns a name or a state as Pijul prints it."""
    # Pijul appends a byte for the algorithm, which is 1 for both names and states.
    return base64.b32encode(raw + b"\1", padded=False).decode()


def read_name(text: object) -> bytes | None:
    """Returns the name that `text` spells, or None."""
    if not isinstance(text, str) or not _SPELLED.fullmatch(text):
        return None
    raw = base64.b32decode(text, padded=False)
    return raw[:-1] if raw[-1] == 1 else None


def state_of(product: int) -> str:
    """Returns the state for a result of `Channel.products`. That of an empty channel is 1."""
    return spell(crypto_scalarmult_ed25519_base_noclamp(product.to_bytes(32, "little")))


class Change(NamedTuple):
    """The row of a stored change. `time` and `author` are what its file claims."""

    size: int
    message: str
    author: str
    time: str
    dependencies: tuple[bytes, ...]
    replaces: tuple[bytes, ...]
    pusher: str = ""
    pushed_ns: int = 0
    digests: tuple[bytes, ...] = ()

    def pack(self) -> bytes:
        fields: bytes = msgpack.packb(self[:-1])
        return bytes([rows.FORMAT, len(self.digests)]) + b"".join(self.digests) + fields


def read_change(value: bytes) -> Change:
    _check_format(value)
    end = 2 + value[1] * rows.DIGEST_BYTES
    return Change._make((*msgpack.unpackb(value[end:], use_list=False), rows.split_digests(value[2:end])))


class Channel(NamedTuple):
    """The row of a channel. `log` has the position of each change, in order, and `replaced` the names that
    those changes replace. Clients cache the log by `id`, so no position is used twice under one id.
    """

    id: bytes
    next_position: int = 0
    log: Mapping[bytes, int] = {}
    replaced: frozenset[bytes] = frozenset()

    def pack(self) -> bytes:
        entries = [_ENTRY.pack(_REPLACED, name) for name in sorted(self.replaced)]
        entries += [_ENTRY.pack(position, name) for name, position in self.log.items()]
        return _HEAD.pack(rows.FORMAT, self.id, self.next_position) + b"".join(entries)

    def appending(self, name: bytes) -> tuple[Edit, Edit]:
        """Returns the edits that add a change to the row. They keep the whole list out of Raft's log."""
        head = _HEAD.pack(rows.FORMAT, self.id, self.next_position + 1)
        return patch(0, head), append(_ENTRY.pack(self.next_position, name))

    def products(self) -> Iterator[tuple[int, bytes, int]]:
        """Yields each position and name, with the product of the names so far."""
        product = 1
        for name, position in self.log.items():
            product = product * int.from_bytes(name, "little") % _GROUP_ORDER
            yield position, name, product

    @property
    def state(self) -> str:
        return state_of([1, *(product for _, _, product in self.products())][-1])


def read_channel(value: bytes) -> Channel:
    _check_format(value)
    if len(value) % _ENTRY.size != _HEAD.size:
        raise errors.InvalidArgument("a stored channel record is truncated")
    _, identity, next_position = _HEAD.unpack_from(value)
    entries = list(_ENTRY.iter_unpack(value[_HEAD.size :]))
    log = {name: position for position, name in entries if position != _REPLACED}
    return Channel(identity, next_position, log, frozenset(name for at, name in entries if at == _REPLACED))


def _check_format(value: bytes) -> None:
    if value[:1] != bytes([rows.FORMAT]):
        raise errors.NotSupported(
            f"a Pijul row has the unknown format {value[:1].hex()}: a newer release wrote it"
        )


def faults(channel: Channel, stored: Callable[[bytes], Change | None]) -> Iterator[str]:
    """Yields a sentence for each change of a channel that is not stored, or that precedes a dependency."""
    for name, position in channel.log.items():
        if (change := stored(name)) is None:
            yield f"change {spell(name)} is not stored"
        elif any(channel.log.get(needed, position) >= position for needed in change.dependencies):
            yield f"change {spell(name)} lacks a dependency"
