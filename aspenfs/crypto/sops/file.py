"""Encrypts, decrypts and edits whole SOPS files, and rotates their data key.

No value leaves `open_file` before the MAC of the file is verified. A file without one is refused.
"""

import hashlib
import hmac
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.age import file as age
from aspenfs.crypto.sops import data_keys, formats
from aspenfs.crypto.sops.document import Slot, SopsDocument
from aspenfs.crypto.sops.metadata import SopsMetadata
from aspenfs.crypto.sops.selection import EncryptionRule
from aspenfs.crypto.sops.values import (
    IV_BYTES,
    EncryptedValue,
    SopsComment,
    Value,
    bytes_of,
    is_leaf,
    seal,
    unseal,
)
from aspenfs.formats.rfc3339 import format_time
from aspenfs.seams import Clock, Entropy

# With `mac_only_encrypted`, the MAC's input begins with the SHA-256 of "sops", as in `sops` itself.
_ONLY_ENCRYPTED: Final = hashlib.sha256(b"sops").digest()

# The ciphertexts that an edited file can keep, by `_reuse_key`.
_Known = Mapping[tuple[str, bool, bytes], EncryptedValue]


@dataclass(frozen=True, slots=True, repr=False)
class DecryptedSopsFile:
    """A decrypted file whose MAC was verified. `values` has the plaintext for each slot of the parsed
    `sheet`.
    """

    format: str
    sheet: SopsDocument
    values: Sequence[Value]
    metadata: SopsMetadata
    key: bytes

    @property
    def plain(self) -> bytes:
        """The decrypted file, in its own format."""
        return formats.plain(self.format, self.sheet, self.values)

    @property
    def data(self) -> dict[str, Any]:
        """The decrypted values as a mapping; of a multi-document YAML file, those of the first document."""
        return formats.data(self.sheet, self.values)

    def changed(self, plain: bytes, entropy: Entropy, clock: Clock) -> bytes:
        """Encrypts `plain` as the file's new content, with the same data key. Unchanged values keep their
        ciphertext.
        """
        known = {
            _reuse_key(slot, value): EncryptedValue(slot.value)
            for slot, value in zip(self.sheet.slots, self.values, strict=True)
            if value is not slot.value
        }
        # If no value had a CR, any that come now are an editor's line ends.
        keeps_cr = any(isinstance(value, str) and value.endswith("\r") for value in self.values)
        sheet = formats.read_plain(self.format, plain, keeps_cr=keeps_cr)
        return _encrypted(sheet, self.metadata, self.key, known, entropy, clock)

    def rotated(self, metadata: SopsMetadata, entropy: Entropy, clock: Clock) -> bytes:
        """Returns the file encrypted with a new data key, for the recipients in `metadata`."""
        sheet = formats.read_plain(self.format, self.plain, keeps_cr=True)
        return _with_new_key(sheet, metadata, entropy, clock)


def encrypt(plain: bytes, format: str, metadata: SopsMetadata, entropy: Entropy, clock: Clock) -> bytes:
    """Encrypts a file with a new data key. `metadata` selects the recipients and the values to encrypt.

    Raises InvalidArgument, naming the line or key that cannot be encrypted.
    """
    return _with_new_key(formats.read_plain(format, plain), metadata, entropy, clock)


def _with_new_key(sheet: SopsDocument, metadata: SopsMetadata, entropy: Entropy, clock: Clock) -> bytes:
    key = entropy.random_bytes(data_keys.DATA_KEY_BYTES)
    metadata = replace(metadata, groups=data_keys.wrap_data_key(metadata, key, entropy))
    return _encrypted(sheet, metadata, key, {}, entropy, clock)


def open_file(
    data: bytes,
    format: str,
    identities: Sequence[age.AgeIdentity],
    unwrap: data_keys.Unwrap = data_keys.no_unwrap,
) -> DecryptedSopsFile:
    """Decrypts a file and verifies its MAC.

    Raises AccessDenied if no identity unwraps the data key, and InvalidArgument if the file was tampered with
    or is not a SOPS file.
    """
    sheet = formats.read_encrypted(format, data)
    if sheet.metadata is None:
        raise errors.InvalidArgument("the file is not encrypted: it has no SOPS metadata")
    metadata = SopsMetadata.of(sheet.metadata)
    if not metadata.mac:
        raise errors.InvalidArgument("sops.mac is missing, so the file's integrity cannot be verified")
    key = data_keys.data_key(metadata, identities, unwrap)
    values = _decrypted(sheet, metadata, key)
    return DecryptedSopsFile(format, sheet, values, metadata, key)


# --- values ---


def _reuse_key(slot: Slot, value: Value) -> tuple[str, bool, bytes]:
    return slot.path, isinstance(value, str), bytes_of(value)


def _encrypted(
    sheet: SopsDocument, metadata: SopsMetadata, key: bytes, known: _Known, entropy: Entropy, clock: Clock
) -> bytes:
    """Returns the file with its selected values encrypted by `key`, and a new MAC in its metadata."""
    mac = _Mac(metadata.selection)
    values = []
    for slot in sheet.slots:
        value = slot.value
        if is_leaf(value):
            selected = _is_selected(metadata.selection, slot)
            mac.add(slot, value, selected)
            if selected and bytes_of(value):
                if slot.doubt:
                    raise errors.InvalidArgument(f"{slot.name}: {slot.doubt}")
                sealed = known.get(_reuse_key(slot, value))
                value = sealed or seal(value, key, slot.path, entropy.random_bytes(IV_BYTES))
        values.append(value)
    modified = format_time(clock.time_ns())
    signed = metadata.signed(seal(mac.digest(), key, modified, entropy.random_bytes(IV_BYTES)), modified)
    return sheet.render(values, signed.mapping()).encode()


def _decrypted(sheet: SopsDocument, metadata: SopsMetadata, key: bytes) -> Sequence[Value]:
    """Returns the plaintext of each slot. Raises InvalidArgument if a value or the MAC is wrong."""
    mac = _Mac(metadata.selection)
    values = []
    for at, slot in enumerate(sheet.slots):
        value = slot.value
        if is_leaf(value) and _is_selected(metadata.selection, slot):
            if isinstance(value, SopsComment):
                value = _open_comment(sheet.slots, at, key)
            else:
                value = _open_value(slot, key)
            mac.add(slot, value, True)
        elif is_leaf(value):
            mac.add(slot, value, False)
        values.append(value)
    expected = unseal_mac(metadata, key)
    if not hmac.compare_digest(mac.digest().encode(), expected):
        raise errors.InvalidArgument("sops.mac does not match: the file was changed since it was encrypted")
    return values


def unseal_mac(metadata: SopsMetadata, key: bytes) -> bytes:
    try:
        return bytes_of(unseal(metadata.mac, key, metadata.modified))
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"sops.mac: {error}") from None


def _is_selected(selection: EncryptionRule, slot: Slot) -> bool:
    comment = str(slot.value) if isinstance(slot.value, SopsComment) else None
    return selection.encrypts(slot.keys, slot.comments, comment)


def _open_value(slot: Slot, key: bytes) -> Value:
    try:
        # A value that is no string is not encrypted, and "?" makes `unseal` report that.
        return unseal(slot.value if isinstance(slot.value, str) else "?", key, slot.path)
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"{slot.name}: {error}") from None


def _open_comment(slots: Sequence[Slot], at: int, key: bytes) -> Value:
    """Decrypts the comment in `slots[at]`, or returns it unchanged if that fails.

    The MAC does not cover comments, and older files have them in plaintext. The path that a comment was
    encrypted for depends on blank lines and indentation, so the paths of all its neighbours are tried.
    """
    text = str(slots[at].value)
    if text.lstrip().startswith("ENC["):
        for path in _paths_around(slots, at):
            try:
                return SopsComment(unseal(text, key, path))
            except errors.InvalidArgument:
                pass
    return slots[at].value


def _paths_around(slots: Sequence[Slot], at: int) -> Iterator[str]:
    yield slots[at].path
    for slot in slots[max(at - 1, 0) : at + 2]:
        for length in range(len(slot.keys), -1, -1):
            yield ":".join(slot.keys[:length]) + ":"


class _Mac:
    """Computes a file's MAC: SHA-512 over the concatenated values, without comments."""

    def __init__(self, selection: EncryptionRule) -> None:
        self._only_encrypted = selection.mac_only_encrypted
        self._hash = hashlib.sha512(_ONLY_ENCRYPTED if self._only_encrypted else b"")

    def add(self, slot: Slot, value: Value, encrypted: bool) -> None:
        if isinstance(value, SopsComment) or (self._only_encrypted and not encrypted):
            return
        self._hash.update(bytes_of(value if encrypted or slot.clear is None else slot.clear))

    def digest(self) -> str:
        return self._hash.hexdigest().upper()
