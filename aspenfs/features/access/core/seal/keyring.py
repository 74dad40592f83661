"""The keyring: the keys from which rows are encrypted, one for each term. A rotation adds a term.

Each row has its own key: HKDF-Expand (RFC 5869 §2.3) of the term's key with the row's random salt. So each
key encrypts one plaintext only, and no number of rows exhausts a term's key. The keyring itself is sealed
with the root key. The process that holds it is `features/access/service/keyholder/process.py`.
"""

import base64
import binascii
import hmac
from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.seams import Entropy
from aspenfs.state_machine.types import Compare

KEY_BYTES: Final = 32
SALT_BYTES: Final = 24
SHARES_MAX: Final = 255
_NONCE_BYTES: Final = 12
_INFO: Final = b"aspenfs secrets row 1\0"
_AAD: Final = b"aspenfs secrets keyring 1"

# The nonce, GCM's tag, and two keys without their framing: a keyring of two terms is longer.
_ONE_TERM_BYTES_MAX: Final = _NONCE_BYTES + 16 + 2 * KEY_BYTES

Derivation = tuple[int, bytes]  # (term, salt)


class RowKeys(Protocol):
    """The source of the keys that encrypt rows. Its coroutines raise Sealed while the node is sealed."""

    @property
    def term(self) -> int:
        """The term by which new rows are sealed; 0 while sealed."""

    @property
    def guards(self) -> Sequence[Compare]:
        """The compares that fail the write of a newly sealed row if the keyring has changed since.

        Without them, a row could be stored with a term that is about to be dropped as unused. Read this no
        later than `term`: it may refer to an older keyring than `term` does, never to a newer one.
        """

    async def refresh(self) -> bool:
        """Loads the stored keyring if it has changed. Returns whether it had."""

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        """Returns the row key for each (term, salt). Raises Corrupt for a term that the keyring lacks."""

    def known_key(self, wanted: Derivation) -> bytes | None:
        """Returns a row key if that needs no waiting."""


class Keyring:
    """An immutable map from terms to keys. New rows are sealed with the highest term."""

    def __init__(self, terms: Mapping[int, bytes]) -> None:
        assert terms
        assert all(len(key) == KEY_BYTES for key in terms.values())
        self._terms = dict(terms)

    def __repr__(self) -> str:
        return f"<Keyring of the terms {sorted(self._terms)}>"  # never a key

    @classmethod
    def new(cls, entropy: Entropy) -> Keyring:
        return cls({1: entropy.random_bytes(KEY_BYTES)})

    @property
    def term(self) -> int:
        return max(self._terms)

    @property
    def terms(self) -> Sequence[int]:
        return sorted(self._terms)

    def rotated(self, entropy: Entropy) -> Keyring:
        """Returns a copy with a new term that has a random key."""
        return Keyring({**self._terms, self.term + 1: entropy.random_bytes(KEY_BYTES)})

    def without(self, term: int) -> Keyring:
        """Returns a copy without `term`. Rows sealed with that term become unreadable."""
        assert term != self.term
        return Keyring({number: key for number, key in self._terms.items() if number != term})

    def row_key(self, term: int, salt: bytes) -> bytes:
        key = self._terms.get(term)
        if key is None:
            raise errors.Corrupt(
                "secrets",
                0,
                f"encrypted with key term {term}, which the keyring does not have",
                "restore the keyring's row from a backup",
                key=b"s/",
            )
        return hmac.digest(key, _INFO + salt + b"\x01", "sha256")  # 1 is the number of HKDF's only block

    # `RowKeys`, for a keyring in the same process that nobody changes: tests.
    guards: Final = ()

    async def refresh(self) -> bool:
        return False

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        return [self.row_key(term, salt) for term, salt in wanted]

    def known_key(self, wanted: Derivation) -> bytes | None:
        return self.row_key(*wanted)

    # --- at rest ---

    def seal(self, root_key: bytes, entropy: Entropy) -> bytes:
        packed: bytes = msgpack.packb(self._terms)
        nonce = entropy.random_bytes(_NONCE_BYTES)
        return nonce + AESGCM(root_key).encrypt(nonce, packed, _AAD)

    @classmethod
    def open(cls, sealed: bytes, root_key: bytes) -> Keyring:
        """Decrypts a sealed keyring. Raises AccessDenied if the root key is wrong or the bytes were
        altered.
        """
        try:
            packed = AESGCM(root_key).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], _AAD)
        except InvalidTag, ValueError:
            raise errors.AccessDenied("this root key cannot decrypt the keyring") from None
        terms: dict[int, Any] = msgpack.unpackb(packed, strict_map_key=False)
        return cls(terms)


def has_former_terms(sealed: bytes) -> bool:
    """Whether a sealed keyring has more than one term. It uses only the length, so it works on a
    sealed node.
    """
    return len(sealed) > _ONE_TERM_BYTES_MAX


def check_shares(shares: int, threshold: int) -> None:
    """Raises InvalidArgument unless the number of shares and the threshold are a valid combination."""
    if not 1 <= shares <= SHARES_MAX:
        raise errors.InvalidArgument(f"secret_shares: must be between 1 and {SHARES_MAX}, not {shares}")
    if not 1 <= threshold <= shares:
        raise errors.InvalidArgument(
            f"secret_threshold: must be between 1 and {shares}, the number of key shares, not {threshold}"
        )
    if threshold == 1 < shares:
        raise errors.InvalidArgument(
            "secret_threshold: must be at least 2 with several key shares, or each of them would be the "
            "whole key"
        )


def read_share(text: str) -> bytes:
    """Decodes a pasted key share: hexadecimal or base64, ignoring white space, quotes and a BOM."""
    text = "".join(text.split()).strip("\ufeff\"'“”")
    try:
        return bytes.fromhex(text)
    except ValueError:
        pass
    try:
        return base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        raise errors.InvalidArgument("'key' must be a valid hex or base64 string") from None
