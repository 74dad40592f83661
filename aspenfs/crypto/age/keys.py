"""Parses files of age identities and recipients: one key a line, with comments, as `age-keygen` writes them.

CRLF, a byte order mark, and quotes or blanks around a key are tolerated.
Error messages never quote a line, because it may hold a secret key.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from aspenfs import errors
from aspenfs.crypto.age import armor, bech32, file, header, hybrid, scrypt, x25519
from aspenfs.crypto.age.stream_reader import ByteStreamReader
from aspenfs.formats.text import decode_text

KeyIdentity = x25519.X25519Identity | hybrid.HybridIdentity
KeyRecipient = x25519.X25519Recipient | hybrid.HybridRecipient

KEYS_BYTES_MAX: Final = 1 << 20
_IDENTITIES: Final[Mapping[str, type[KeyIdentity]]] = {
    x25519.IDENTITY_PREFIX: x25519.X25519Identity,
    hybrid.IDENTITY_PREFIX: hybrid.HybridIdentity,
}
_RECIPIENTS: Final[Mapping[str, type[KeyRecipient]]] = {
    x25519.RECIPIENT_PREFIX: x25519.X25519Recipient,
    hybrid.RECIPIENT_PREFIX: hybrid.HybridRecipient,
}


def read_identities(data: bytes, passphrase: Callable[[], str] | None = None) -> list[KeyIdentity]:
    """Parses an identity file. If the file is itself encrypted (`age -p`), calls `passphrase` once to decrypt
    it.

    Raises InvalidArgument with the number of a bad line, or AccessDenied if the passphrase is wrong or not
    given.
    """
    if len(data) > KEYS_BYTES_MAX:
        raise errors.InvalidArgument(
            f"the identity file is too large: {len(data)} bytes, the limit is {KEYS_BYTES_MAX}"
        )
    if data.startswith(header.INTRO) or armor.is_armored(ByteStreamReader([data])):
        if passphrase is None:
            raise errors.AccessDenied(
                "the identities are protected by a passphrase, and it is not possible to prompt for it"
            )
        try:
            data = b"".join(file.decrypt([data], [scrypt.ScryptIdentity(passphrase())]))
        except errors.AccessDenied:
            raise errors.AccessDenied("wrong passphrase for the identities") from None
    identities = [identity(text, number) for number, text in _lines(decode_text(data))]
    if not identities:
        raise errors.InvalidArgument("no age identity was found")
    return identities


def read_recipients(text: str) -> list[KeyRecipient]:
    """Parses recipients that line ends or commas separate. Raises InvalidArgument with a line's number."""
    recipients = []
    for number, line in _lines(text):
        parts = [part.strip() for part in line.split(",")]
        recipients += [recipient(part, number) for part in parts if part]
    return recipients


def _lines(text: str) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(text.splitlines(), 1):
        key = line.strip().strip("\"'").strip()
        if key and not key.startswith("#"):
            yield number, key


def identity(text: str, line: int = 1) -> KeyIdentity:
    lowered = text.lower()
    if lowered.startswith("age-plugin-"):
        raise errors.InvalidArgument(f"line {line}: plugin identities are not supported")
    if not lowered.startswith("age-secret-key-"):
        cause = (
            "this is a recipient, which cannot decrypt"
            if lowered.startswith("age1")
            else "not an age identity"
        )
        raise errors.InvalidArgument(f"line {line}: {cause}; an identity must begin with AGE-SECRET-KEY-")
    prefix, secret = _decoded(text, line, "identity")
    if prefix not in _IDENTITIES:
        raise errors.InvalidArgument(f"line {line}: this release does not support this type of identity")
    return _IDENTITIES[prefix](secret)


def recipient(text: str, line: int = 1) -> KeyRecipient:
    if text.lower().startswith("age-secret-key-"):
        raise errors.InvalidArgument(f"line {line}: expected a recipient (age1…), got a secret key")
    if not text.lower().startswith("age1"):
        raise errors.InvalidArgument(f"line {line}: not an age recipient; a recipient must begin with age1")
    prefix, key = _decoded(text, line, "recipient")
    if prefix not in _RECIPIENTS:
        raise errors.InvalidArgument(f"line {line}: this release does not support this type of recipient")
    return _RECIPIENTS[prefix](key)


def _decoded(text: str, line: int, kind: str) -> tuple[str, bytes]:
    try:
        return bech32.decode(text)
    except errors.InvalidArgument as error:
        raise errors.InvalidArgument(f"line {line}: malformed {kind}: {error}") from None


def secret_text(kind: type[KeyIdentity], secret: bytes) -> str:
    """Encodes a secret key as the identity line that `age-keygen` would write."""
    prefix = next(prefix for prefix, class_ in _IDENTITIES.items() if class_ is kind)
    return bech32.encode(prefix, secret).upper()
