"""KeyHolder: the root key and the keyring, and all that is done with them.

    shares (3 of 5) ──combine──► unseal key ──opens──► root key ──opens──► keyring ──derives──► keys of rows
    an age identity ────────────────────────opens──────────┘

It runs in a process of its own (`runtime/keyholder/`), whose memory is neither swapped nor dumped. What goes
in and out are sealed bytes, shares, and keys of single rows; the root key and the keyring never leave it.

Belongs here: the rules, without the process. What is sealed is kept by the caller, in the replicated state.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.seams import Entropy
from aspenfs.secrets.age import file as age
from aspenfs.secrets.age.keys import read_identities, read_recipients
from aspenfs.secrets.keyring import KEY_BYTES, Derivation, Keyring, check_shares
from aspenfs.secrets.shamir import combine, split

_NONCE_BYTES: Final = 12
_ROOT_AAD: Final = b"aspenfs secrets root key 1"


class Founded(NamedTuple):
    """What `found` and `share_anew` make. `root`: the root key, sealed by the key that the shares give."""

    shares: Sequence[bytes]
    root: bytes
    keyring: bytes


class KeyHolder:
    """Sealed until `offer_share` or `open_root` succeeds."""

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy
        self._root: bytes | None = None
        self._keyring: Keyring | None = None
        self._offered: dict[bytes, None] = {}
        self._proving: dict[str, dict[bytes, None]] = {}

    def __repr__(self) -> str:
        return f"<KeyHolder {'open' if self._keyring else 'sealed'}>"  # never a key

    @property
    def term(self) -> int:
        return self._keyring.term if self._keyring is not None else 0

    @property
    def progress(self) -> int:
        """Shares that were offered and wait for others."""
        return len(self._offered)

    def _open(self) -> tuple[bytes, Keyring]:
        if self._root is None or self._keyring is None:
            raise errors.Sealed
        return self._root, self._keyring

    # --- making keys ---

    def found(self, shares: int, threshold: int) -> Founded:
        """A new root key and keyring; it is open then."""
        check_shares(shares, threshold)
        self._make()
        return self.share_anew(shares, threshold)

    def found_with(self, key: bytes) -> Founded:
        """The same with an unseal key that there is already, and no other share."""
        self._make()
        return self._sealed_by(key, [])

    def _make(self) -> None:
        self._root = self._entropy.random_bytes(KEY_BYTES)
        self._keyring = Keyring.new(self._entropy)

    def share_anew(self, shares: int, threshold: int) -> Founded:
        """New shares of a new unseal key; the former ones open nothing that is sealed from now on."""
        check_shares(shares, threshold)
        key = self._entropy.random_bytes(KEY_BYTES)
        return self._sealed_by(key, [key] if shares == 1 else split(key, shares, threshold, self._entropy))

    def _sealed_by(self, key: bytes, parts: Sequence[bytes]) -> Founded:
        (root, keyring), nonce = self._open(), self._entropy.random_bytes(_NONCE_BYTES)
        sealed = nonce + AESGCM(key).encrypt(nonce, root, _ROOT_AAD)
        return Founded(parts, sealed, keyring.seal(root, self._entropy))

    # --- opening ---

    def offer_share(self, share: bytes, threshold: int, root: bytes, keyring: bytes) -> int:
        """Takes one share; with enough of them it opens. How many are waiting: 0 once it is open.

        AccessDenied: together they open nothing; all of them are forgotten."""
        if self._keyring is not None:
            return 0
        self._offered[share] = None
        if len(self._offered) < threshold:
            return len(self._offered)
        offered = list(self._offered)
        self._offered.clear()
        self.open_root(_opened(offered, root), keyring)
        return 0

    def prove(self, purpose: str, share: bytes, threshold: int, root: bytes) -> int:
        """Takes shares once more, for what only their holders may do together; how many are waiting, 0 once
        they are enough, and right. AccessDenied: they are not."""
        given = self._proving.setdefault(purpose, {})
        given[share] = None
        if len(given) < threshold:
            return len(given)
        del self._proving[purpose]
        if _opened(list(given), root) != self._open()[0]:
            raise errors.AccessDenied("these shares are not those of these secrets")
        return 0

    def check_set(self, shares: Sequence[bytes], root: bytes) -> None:
        """AccessDenied unless these shares open `root`. It needs no key, and keeps none."""
        _opened(shares, root)

    def give_up(self, purpose: str) -> None:
        """Forgets what `prove` has."""
        self._proving.pop(purpose, None)

    def forget_shares(self) -> None:
        self._offered.clear()

    def open_root(self, root: bytes, keyring: bytes) -> None:
        """AccessDenied: not the root key of this keyring."""
        opened = Keyring.open(keyring, root)
        self._root, self._keyring = root, opened

    def wrap_root(self, recipient: str) -> bytes:
        """The root key as an age file: whoever has that recipient's identity can open the secrets alone."""
        root, _ = self._open()
        return b"".join(age.encrypt([root], read_recipients(recipient), self._entropy))

    def unwrap_root(self, identities: bytes, wrapped: Sequence[bytes], keyring: bytes) -> None:
        """Opens with the first of the age files that one of the identities opens. AccessDenied."""
        known = read_identities(identities)
        for each in wrapped:
            try:
                root = b"".join(age.decrypt([each], known))
            except errors.AccessDenied:
                continue
            return self.open_root(root, keyring)
        raise errors.AccessDenied("none of these identities opens the secrets")

    def seal(self) -> None:
        """Forgets every key."""
        self._root = self._keyring = None
        self._offered.clear()
        self._proving.clear()

    # --- the keyring ---

    def terms(self) -> Sequence[int]:
        return self._open()[1].terms

    def load(self, keyring: bytes) -> int:
        """Takes a keyring that another node has changed; its term."""
        root, _ = self._open()
        self._keyring = Keyring.open(keyring, root)
        return self._keyring.term

    def rotated(self) -> bytes:
        """The keyring with a new term, sealed. It counts from `load` on: once it is committed."""
        root, keyring = self._open()
        return keyring.rotated(self._entropy).seal(root, self._entropy)

    def without(self, term: int) -> bytes:
        """The keyring without a term that no row needs any more, sealed; as `rotated`."""
        root, keyring = self._open()
        return keyring.without(term).seal(root, self._entropy)

    def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        _, keyring = self._open()
        return [keyring.row_key(term, salt) for term, salt in wanted]

    def derive_by(self, keyring: bytes, wanted: Sequence[Derivation]) -> Sequence[bytes | None]:
        """As `derive`, by a sealed keyring in place of the loaded one; None for a term that it does not have.
        AccessDenied: it does not open."""
        opened = Keyring.open(keyring, self._open()[0])
        terms = set(opened.terms)
        return [opened.row_key(term, salt) if term in terms else None for term, salt in wanted]


def _opened(shares: Sequence[bytes], root: bytes) -> bytes:
    """The root key that these shares open."""
    try:
        key = shares[0] if len(shares) == 1 else combine(shares)
        return AESGCM(key).decrypt(root[:_NONCE_BYTES], root[_NONCE_BYTES:], _ROOT_AAD)
    except (InvalidTag, ValueError, errors.InvalidArgument):
        raise errors.AccessDenied(
            f"these {len(shares)} shares do not open the secrets: one or more is wrong; start again"
        ) from None
