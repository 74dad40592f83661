"""A whole SOPS file: encrypted, opened, changed, its data key rotated.

No value leaves `open_file` before the MAC of the file is verified. A file without one is refused.
"""

import hashlib
import hmac
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Clock, Entropy
from aspenfs.secrets.age import file as age
from aspenfs.secrets.sops import formats, keys
from aspenfs.secrets.sops.metadata import Metadata
from aspenfs.secrets.sops.selection import Selection
from aspenfs.secrets.sops.sheet import Sheet, Slot
from aspenfs.secrets.sops.values import IV_BYTES, Comment, Sealed, Value, bytes_of, is_leaf, seal, unseal

# Begins the hash of a MAC that leaves out what is in clear: SHA-256 of `sops`, says the original.
_ONLY_ENCRYPTED: Final = hashlib.sha256(b"sops").digest()

_Known = Mapping[tuple[str, bool, bytes], Sealed]


@dataclass(frozen=True, slots=True, repr=False)
class Opened:
    """A file whose MAC is right. `values`: in clear, for the slots of `sheet`."""

    format: str
    sheet: Sheet
    values: Sequence[Value]
    metadata: Metadata
    key: bytes

    @property
    def plain(self) -> bytes:
        """The file in clear, in its own format."""
        return formats.plain(self.format, self.sheet, self.values)

    @property
    def data(self) -> dict[str, Any]:
        """The values of its first document."""
        return formats.data(self.sheet, self.values)

    def changed(self, plain: bytes, entropy: Entropy, clock: Clock) -> bytes:
        """The file with `plain` in it. A value that is the same stays the same in the file too."""
        known = {
            _known_by(slot, value): Sealed(slot.value)
            for slot, value in zip(self.sheet.slots, self.values, strict=True)
            if value is not slot.value
        }
        return _encrypted(
            formats.read_plain(self.format, plain), self.metadata, self.key, known, entropy, clock
        )

    def rotated(self, metadata: Metadata, entropy: Entropy, clock: Clock) -> bytes:
        """The file with a new data key, for the recipients in `metadata`."""
        return encrypt(self.plain, self.format, metadata, entropy, clock)


def encrypt(plain: bytes, format: str, metadata: Metadata, entropy: Entropy, clock: Clock) -> bytes:
    """`metadata`: for whom, and what. InvalidArgument names what can not be encrypted, by line or key."""
    sheet = formats.read_plain(format, plain)
    key = entropy.random_bytes(keys.DATA_KEY_BYTES)
    metadata = replace(metadata, groups=keys.wrapped(metadata, key, entropy))
    return _encrypted(sheet, metadata, key, {}, entropy, clock)


def open_file(
    data: bytes, format: str, identities: Sequence[age.Identity], unwrap: keys.Unwrap = keys.nobody
) -> Opened:
    """AccessDenied: none of `identities` opens it. InvalidArgument: it was changed, or is no SOPS file."""
    sheet = formats.read_encrypted(format, data)
    if sheet.metadata is None:
        raise errors.InvalidArgument("not encrypted: there is no metadata of SOPS in it")
    metadata = Metadata.of(sheet.metadata)
    if not metadata.mac:
        raise errors.InvalidArgument("sops.mac: missing: nobody can tell whether the file was changed")
    key = keys.data_key(metadata, identities, unwrap)
    values = _decrypted(sheet, metadata, key)
    return Opened(format, sheet, values, metadata, key)


# --- values ---


def _known_by(slot: Slot, value: Value) -> tuple[str, bool, bytes]:
    return slot.path, isinstance(value, str), bytes_of(value)


def _encrypted(
    sheet: Sheet, metadata: Metadata, key: bytes, known: _Known, entropy: Entropy, clock: Clock
) -> bytes:
    mac, values = _Mac(metadata.selection), []
    for slot in sheet.slots:
        value = slot.value
        if is_leaf(value):
            selected = _is_selected(metadata.selection, slot)
            mac.add(slot, value, selected)
            if selected and bytes_of(value):
                if slot.doubt:
                    raise errors.InvalidArgument(f"{slot.name}: {slot.doubt}")
                sealed = known.get(_known_by(slot, value))
                value = sealed or seal(value, key, slot.path, entropy.random_bytes(IV_BYTES))
        values.append(value)
    modified = datetime.fromtimestamp(clock.time_ns() // 1_000_000_000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    signed = metadata.signed(seal(mac.digest(), key, modified, entropy.random_bytes(IV_BYTES)), modified)
    return sheet.render(values, signed.mapping()).encode()


def _decrypted(sheet: Sheet, metadata: Metadata, key: bytes) -> Sequence[Value]:
    mac, values = _Mac(metadata.selection), []
    for at, slot in enumerate(sheet.slots):
        value = slot.value
        if is_leaf(value) and _is_selected(metadata.selection, slot):
            if isinstance(value, Comment):
                value = _open_comment(sheet.slots, at, key)
            else:
                value = _open_value(slot, key)
            mac.add(slot, value, True)
        elif is_leaf(value):
            mac.add(slot, value, False)
        values.append(value)
    expected = unseal_mac(metadata, key)
    if not hmac.compare_digest(mac.digest().encode(), expected):
        raise errors.InvalidArgument("sops.mac: does not fit: the file was changed since it was encrypted")
    return values


def unseal_mac(metadata: Metadata, key: bytes) -> bytes:
    try:
        return bytes_of(unseal(metadata.mac, key, metadata.modified))
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"sops.mac: {error}") from None


def _is_selected(selection: Selection, slot: Slot) -> bool:
    comment = str(slot.value) if isinstance(slot.value, Comment) else None
    return selection.encrypts(slot.keys, slot.comments, comment)


def _open_value(slot: Slot, key: bytes) -> Value:
    try:
        return unseal(slot.value if isinstance(slot.value, str) else "?", key, slot.path)
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{slot.name}: {error}") from None


def _open_comment(slots: Sequence[Slot], at: int, key: bytes) -> Value:
    """Comments are not in the MAC, and older files have them in clear. To what one belongs is a matter of
    blank lines and indents, so all that stands around it is tried."""
    text = str(slots[at].value)
    if text.lstrip().startswith("ENC["):
        for path in _paths_around(slots, at):
            try:
                return Comment(unseal(text, key, path))
            except errors.InvalidArgument:
                pass
    return slots[at].value


def _paths_around(slots: Sequence[Slot], at: int) -> Iterator[str]:
    yield slots[at].path
    for slot in slots[max(at - 1, 0) : at + 2]:
        for length in range(len(slot.keys), -1, -1):
            yield ":".join(slot.keys[:length]) + ":"


class _Mac:
    """SHA-512 over the values, one behind the other; not over comments."""

    def __init__(self, selection: Selection) -> None:
        self._only_encrypted = selection.mac_only_encrypted
        self._hash = hashlib.sha512(_ONLY_ENCRYPTED if self._only_encrypted else b"")

    def add(self, slot: Slot, value: Value, encrypted: bool) -> None:
        if isinstance(value, Comment) or (self._only_encrypted and not encrypted):
            return
        self._hash.update(bytes_of(value if encrypted or slot.clear is None else slot.clear))

    def digest(self) -> str:
        return self._hash.hexdigest().upper()
