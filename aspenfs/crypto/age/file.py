"""Encrypts and decrypts whole age files as streams, so memory use does not grow with the file."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from aspenfs import errors
from aspenfs.crypto.age import armor, header, payload, scrypt
from aspenfs.crypto.age.header import FILE_KEY_BYTES, Stanza, malformed
from aspenfs.crypto.age.stream_reader import ByteStreamReader
from aspenfs.seams import Entropy


class AgeRecipient(Protocol):
    def wrap(self, file_key: bytes, entropy: Entropy) -> Stanza:
        """Returns a header stanza with `file_key` encrypted for this recipient."""


class AgeIdentity(Protocol):
    def unwrap(self, stanzas: Sequence[Stanza]) -> bytes | None:
        """Returns the file key, or None if no stanza is for this identity."""


def encrypt(
    pieces: Iterable[bytes], recipients: Sequence[AgeRecipient], entropy: Entropy, *, armored: bool = False
) -> Iterator[bytes]:
    """Encrypts the plaintext `pieces` for all `recipients`, and returns the age file as a stream.

    Raises InvalidArgument if there is no recipient, or if a passphrase is combined with another recipient.
    """
    if not recipients:
        raise errors.InvalidArgument("no recipients were given")
    if len(recipients) > 1 and any(isinstance(recipient, scrypt.ScryptRecipient) for recipient in recipients):
        raise errors.InvalidArgument("a passphrase cannot be combined with other recipients")
    file_key = entropy.random_bytes(FILE_KEY_BYTES)
    head = header.encode([recipient.wrap(file_key, entropy) for recipient in recipients], file_key)
    body = payload.encrypt(pieces, file_key, entropy.random_bytes(payload.NONCE_BYTES))
    whole = _chained(head, body)
    return armor.encode(whole) if armored else whole


def _chained(head: bytes, body: Iterator[bytes]) -> Iterator[bytes]:
    yield head
    yield from body


def decrypt(pieces: Iterable[bytes], identities: Sequence[AgeIdentity]) -> Iterator[bytes]:
    """Decrypts an age file, and returns its plaintext as a stream.

    The header and the key are verified before this returns, and each piece before it is yielded. Truncation
    is detected only at the end, so do not act on the plaintext before the stream is exhausted.
    """
    source = ByteStreamReader(pieces)
    if armor.is_armored(source):
        source = ByteStreamReader(armor.decode(source))
    head = header.read(source)
    if len(head.stanzas) > 1 and any(stanza.arguments[0] == scrypt.TYPE for stanza in head.stanzas):
        raise malformed("a passphrase cannot be combined with other recipients")
    for identity in identities:
        file_key = identity.unwrap(head.stanzas)
        if file_key is not None:
            break
    else:
        raise errors.AccessDenied("none of the identities can decrypt this age file")
    head.verify(file_key)
    nonce = source.read(payload.NONCE_BYTES)
    if len(nonce) < payload.NONCE_BYTES:
        raise malformed("the file is truncated after the header")
    return payload.decrypt(source, file_key, nonce)
