"""The keyring: the keys by which rows are sealed, one for each term.

A row has a key of its own: HKDF-Expand (RFC 5869 §2.3) of the term's key with the row's random salt. So each
key seals one text only, and no number of rows wears a term's key out. The keyring itself is sealed with the
root key.

Belongs here: the arithmetic. Not here: the process that holds a keyring (`runtime/keyholder/`).
"""

import hmac
from collections.abc import Mapping, Sequence
from typing import Any, Final, Protocol

import msgpack
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.kv.types import Compare
from aspenfs.seams import Entropy

KEY_BYTES: Final = 32
SALT_BYTES: Final = 24
SHARES_MAX: Final = 255
_NONCE_BYTES: Final = 12
_INFO: Final = b"aspenfs secrets row 1\0"
_AAD: Final = b"aspenfs secrets keyring 1"

_ONE_TERM_BYTES_MAX: Final = _NONCE_BYTES + 16 + 2 * KEY_BYTES  # two keys and their framing take more

Derivation = tuple[int, bytes]  # (term, salt)


class RowKeys(Protocol):
    """Who derives the keys of rows. Sealed: there is no keyring here."""

    @property
    def term(self) -> int:
        """The term by which new rows are sealed; 0 while sealed."""

    @property
    def guards(self) -> Sequence[Compare]:
        """What must hold in the store when a row is written that was sealed just now: the keyring is still
        the same. Else a row could keep a term that everybody takes for unused. Read it no later than `term`:
        it may name an older keyring than that of `term`, never a newer one."""

    async def refresh(self) -> bool:
        """Takes a keyring that another node has changed; whether there was one. Sealed."""

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        """The key of each (term, salt). Sealed; Corrupt for a term that the keyring does not have."""


class Keyring:
    """`terms`: the key of each term. The greatest one seals."""

    def __init__(self, terms: Mapping[int, bytes]) -> None:
        assert terms
        assert all(len(key) == KEY_BYTES for key in terms.values())
        self._terms = dict(terms)

    def __repr__(self) -> str:
        return f"<Keyring of the terms {sorted(self._terms)}>"  # never a key

    @classmethod
    def new(cls, entropy: Entropy) -> "Keyring":
        return cls({1: entropy.random_bytes(KEY_BYTES)})

    @property
    def term(self) -> int:
        return max(self._terms)

    @property
    def terms(self) -> Sequence[int]:
        return sorted(self._terms)

    def rotated(self, entropy: Entropy) -> "Keyring":
        """With one more term."""
        return Keyring({**self._terms, self.term + 1: entropy.random_bytes(KEY_BYTES)})

    def without(self, term: int) -> "Keyring":
        """What is sealed by `term` can not be read any more."""
        assert term != self.term
        return Keyring({number: key for number, key in self._terms.items() if number != term})

    def row_key(self, term: int, salt: bytes) -> bytes:
        key = self._terms.get(term)
        if key is None:
            raise errors.Corrupt("secrets", 0, f"sealed by term {term}, which the keyring does not have",
                                 "restore the keyring's row from a backup", key=b"s/")  # fmt: skip
        return hmac.digest(key, _INFO + salt + b"\x01", "sha256")

    # `RowKeys`, for a keyring in the same process that nobody changes: tests.
    guards: Final = ()

    async def refresh(self) -> bool:
        return False

    async def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        return [self.row_key(term, salt) for term, salt in wanted]

    # --- at rest ---

    def seal(self, root_key: bytes, entropy: Entropy) -> bytes:
        packed: bytes = msgpack.packb(self._terms)
        nonce = entropy.random_bytes(_NONCE_BYTES)
        return nonce + AESGCM(root_key).encrypt(nonce, packed, _AAD)

    @classmethod
    def open(cls, sealed: bytes, root_key: bytes) -> "Keyring":
        """AccessDenied if it is another root key, or the row was changed."""
        try:
            packed = AESGCM(root_key).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], _AAD)
        except (InvalidTag, ValueError):
            raise errors.AccessDenied("this root key does not open the keyring") from None
        terms: dict[int, Any] = msgpack.unpackb(packed, strict_map_key=False)
        return cls(terms)


def has_former_terms(sealed: bytes) -> bool:
    """Of a sealed keyring, by its length: a sealed node can tell it too."""
    return len(sealed) > _ONE_TERM_BYTES_MAX


def check_shares(shares: int, threshold: int) -> None:
    """InvalidArgument, in words for people."""
    if not 1 <= shares <= SHARES_MAX:
        raise errors.InvalidArgument(f"secret_shares: {shares} is not from 1 to {SHARES_MAX}")
    if not 1 <= threshold <= shares:
        raise errors.InvalidArgument(f"secret_threshold: {threshold} is not from 1 to {shares}, the shares")
    if threshold == 1 < shares:
        raise errors.InvalidArgument(
            "secret_threshold: 1 of several shares would make each of them the whole key"
        )
