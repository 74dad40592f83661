"""Holds the root key and the keyring, and performs every operation that needs them.

    shares (3 of 5) ──combine──► unseal key ──opens──► root key ──opens──► keyring ──derives──► keys of rows
    an age identity ────────────────────────opens──────────┘

`KeyHolder` runs in the key process (`features/access/service/keyholder/process.py`), whose memory is neither
swapped nor dumped. Only encrypted bytes, shares and the keys of single rows go in and out; the root key and
the keyring never reach the daemon in clear. The caller stores the encrypted forms in the replicated state.
"""

import hmac
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors
from aspenfs.crypto.age import file as age
from aspenfs.crypto.age.keys import read_identities, read_recipients
from aspenfs.crypto.age.x25519 import X25519Identity
from aspenfs.crypto.shamir import combine, split
from aspenfs.features.access.core.seal.keyring import KEY_BYTES, Derivation, Keyring, check_shares
from aspenfs.seams import Entropy

_NONCE_BYTES: Final = 12
_ROOT_AAD: Final = b"aspenfs secrets root key 1"
_CHECK_INFO: Final = b"aspenfs secrets new shares 1\0"


class GeneratedKeys(NamedTuple):
    """The result of an init or a rekey.

    `root` is the root key, sealed by the key that `shares` combine to. `keyring` is sealed by the root key.
    """

    shares: Sequence[bytes]
    root: bytes
    keyring: bytes


class KeyHolder:
    """The root key and the keyring in memory. It is sealed until `offer_share` or `open_root` succeeds."""

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy
        self._root: bytes | None = None
        self._keyring: Keyring | None = None
        self._identity = b""  # the secret of `recipient`
        self._offered: dict[bytes, None] = {}  # the shares of the current unseal attempt, as an ordered set
        self._proving: dict[str, dict[bytes, None]] = {}  # likewise for `prove`, by purpose

    def __repr__(self) -> str:
        return f"<KeyHolder {'open' if self._keyring else 'sealed'}>"  # never a key

    @property
    def term(self) -> int:
        return self._keyring.term if self._keyring is not None else 0

    @property
    def progress(self) -> int:
        """The number of shares submitted so far in the current unseal attempt."""
        return len(self._offered)

    def _open(self) -> tuple[bytes, Keyring]:
        """Returns the root key and the keyring. Raises Sealed."""
        if self._root is None or self._keyring is None:
            raise errors.Sealed
        return self._root, self._keyring

    # --- making keys ---

    def found(self, shares: int, threshold: int) -> GeneratedKeys:
        """Generates a new root key, keyring and shares, and leaves the holder unsealed."""
        check_shares(shares, threshold)
        self._make()
        return self.share_anew(shares, threshold)

    def found_with(self, key: bytes) -> GeneratedKeys:
        """Generates a new root key and keyring for an existing unseal key. The result has no shares."""
        self._make()
        return self._sealed_by(key, [])

    def _make(self) -> None:
        self._root = self._entropy.random_bytes(KEY_BYTES)
        self._keyring = Keyring.new(self._entropy)

    def share_anew(self, shares: int, threshold: int) -> GeneratedKeys:
        """Seals the root key with a new unseal key, and splits that into shares.

        The old shares do not open the result.
        """
        return self._sealed_by(*self._unseal_key(shares, threshold))

    def _unseal_key(self, shares: int, threshold: int) -> tuple[bytes, Sequence[bytes]]:
        check_shares(shares, threshold)
        key = self._entropy.random_bytes(KEY_BYTES)
        return key, [key] if shares == 1 else split(key, shares, threshold, self._entropy)

    def _sealed_by(self, key: bytes, parts: Sequence[bytes]) -> GeneratedKeys:
        root, keyring = self._open()
        nonce = self._entropy.random_bytes(_NONCE_BYTES)
        sealed = nonce + AESGCM(key).encrypt(nonce, root, _ROOT_AAD)
        return GeneratedKeys(parts, sealed, keyring.seal(root, self._entropy))

    # --- replacing the root key ---

    def next_shares(self, shares: int, threshold: int, former: bytes) -> tuple[Sequence[bytes], bytes]:
        """Returns new shares and their check. They can only succeed the set whose `root` is `former`."""
        key, parts = self._unseal_key(shares, threshold)
        return parts, _check(key, shares, threshold, former)

    def recipient(self) -> str:
        """Returns the age recipient at which this holder gets the next root key.

        Its identity is never stored, and is discarded after that use.
        """
        self._open()  # raises Sealed
        self._identity = self._identity or self._entropy.random_bytes(KEY_BYTES)
        return str(X25519Identity(self._identity).recipient)

    def replaced(
        self,
        shares: Sequence[bytes],
        check: bytes,
        former: bytes,
        openers: Mapping[str, str],
        members: Sequence[str],
    ) -> tuple[GeneratedKeys, Mapping[str, bytes], bytes]:
        """Generates a new root key and a new term, which take effect by `load`.

        Returns the keys as `shares` seal them, the root key for each of the `openers`, and the root key for
        this holder and `members`.

        Raises InvalidArgument unless `shares` and `check` are all that `next_shares` returned for `former`.
        """
        root, keyring = self._open()
        new = KeyHolder(self._entropy)
        new._root, new._keyring = self._entropy.random_bytes(KEY_BYTES), keyring.rotated(self._entropy)
        keys = new._sealed_by(_verified_key(shares, check, former), [])
        # Anybody can encrypt for a recipient. The inner layer shows that the sender was unsealed.
        inner = new._sealed_by(root, []).root
        recipients = read_recipients(",".join([self.recipient(), *members]))
        for_members = b"".join(age.encrypt([inner], recipients, self._entropy))
        return keys, {name: new.wrap_root(recipient) for name, recipient in openers.items()}, for_members

    def _follow(self, root: bytes, keyring: bytes, for_members: bytes) -> None:
        """Unseals with `root`, or else with its successor in `for_members`. Raises AccessDenied."""
        try:
            self.open_root(root, keyring)
        except errors.AccessDenied:
            if not self._identity or not for_members:
                raise
            inner = b"".join(age.decrypt([for_members], [X25519Identity(self._identity)]))
            self.open_root(_decrypt_root([root], inner), keyring)
            self._identity = b""

    # --- opening ---

    def offer_share(self, share: bytes, threshold: int, root: bytes, keyring: bytes) -> int:
        """Adds a key share, and unseals at the threshold.

        Returns the number of shares so far, or 0 once unsealed. Raises AccessDenied, and discards all
        submitted shares, if together they do not decrypt `root`.
        """
        if self._keyring is not None:
            return 0
        self._offered[share] = None
        if len(self._offered) < threshold:
            return len(self._offered)
        offered = list(self._offered)
        self._offered.clear()
        self.open_root(_decrypt_root(offered, root), keyring)
        return 0

    def prove(self, purpose: str, share: bytes, threshold: int, root: bytes) -> int:
        """Adds a key share to authorize the operation `purpose`, such as a rekey.

        Returns the number of shares so far, or 0 once the threshold is reached and they are valid. Raises
        AccessDenied if they are not.
        """
        shares = self._proving.setdefault(purpose, {})
        shares[share] = None
        if len(shares) < threshold:
            return len(shares)
        del self._proving[purpose]
        if _decrypt_root(list(shares), root) != self._open()[0]:
            raise errors.AccessDenied("these key shares do not belong to these secrets")
        return 0

    def check_set(self, shares: Sequence[bytes], root: bytes) -> None:
        """Raises AccessDenied unless `shares` decrypt `root`. Works while sealed, and keeps no key."""
        _decrypt_root(shares, root)

    def give_up(self, purpose: str) -> None:
        """Discards the shares that `prove` has collected for `purpose`."""
        self._proving.pop(purpose, None)

    def forget_shares(self) -> None:
        self._offered.clear()

    def open_root(self, root: bytes, keyring: bytes) -> None:
        """Unseals with the plain root key. Raises AccessDenied if it does not decrypt `keyring`."""
        opened = Keyring.open(keyring, root)
        self._root = root
        self._keyring = opened

    def wrap_root(self, recipient: str) -> bytes:
        """Returns the root key encrypted for an age recipient, whose identity can then unseal."""
        root, _ = self._open()
        return b"".join(age.encrypt([root], read_recipients(recipient), self._entropy))

    def unwrap_root(self, identities: bytes, wrapped: Sequence[bytes], keyring: bytes) -> None:
        """Unseals with the first age file in `wrapped` that `identities` decrypt. Raises AccessDenied if
        there is none.
        """
        known = read_identities(identities)
        for age_file in wrapped:
            try:
                root = b"".join(age.decrypt([age_file], known))
            except errors.AccessDenied:
                continue
            return self.open_root(root, keyring)
        raise errors.AccessDenied("none of these auto-unseal keys can unseal the secrets")

    def seal(self) -> None:
        """Discards the root key, the keyring and all submitted shares."""
        self._root = self._keyring = None
        self._offered.clear()
        self._proving.clear()
        self._identity = b""

    # --- the keyring ---

    def terms(self) -> Sequence[int]:
        return self._open()[1].terms

    def load(self, keyring: bytes, for_members: bytes = b"") -> int:
        """Loads a sealed keyring from the store, and the root key if that was replaced. Returns the term."""
        self._follow(self._open()[0], keyring, for_members)
        return self.term

    def rotated(self) -> bytes:
        """Returns the sealed keyring with a new term added. It takes effect by `load`, after it is
        committed.
        """
        root, keyring = self._open()
        return keyring.rotated(self._entropy).seal(root, self._entropy)

    def without(self, term: int) -> bytes:
        """Returns the sealed keyring without `term`, which no row may need any more. It takes effect by
        `load`.
        """
        root, keyring = self._open()
        return keyring.without(term).seal(root, self._entropy)

    def derive(self, wanted: Sequence[Derivation]) -> Sequence[bytes]:
        _, keyring = self._open()
        return [keyring.row_key(term, salt) for term, salt in wanted]

    def derive_by(self, keyring: bytes, wanted: Sequence[Derivation]) -> Sequence[bytes | None]:
        """Derives row keys from the sealed `keyring` instead of the loaded one; None for a term that it
        lacks.

        Raises AccessDenied if the root key does not decrypt `keyring`.
        """
        opened = Keyring.open(keyring, self._open()[0])
        terms = set(opened.terms)
        return [opened.row_key(term, salt) if term in terms else None for term, salt in wanted]


def _combined(shares: Sequence[bytes]) -> bytes:
    return shares[0] if len(shares) == 1 else combine(shares)


def _check(key: bytes, shares: int, threshold: int, former: bytes) -> bytes:
    counts = bytes([shares, threshold])
    return counts + hmac.digest(key, _CHECK_INFO + counts + former, "sha256")


def _verified_key(shares: Sequence[bytes], check: bytes, former: bytes) -> bytes:
    """Returns the key of new shares. Each share is tried, since any of them may be needed one day."""
    with suppress(ValueError, errors.InvalidArgument):
        count, threshold = check[:2]
        check_shares(count, threshold)
        if len(shares) == len(set(shares)) == count:
            # Groups of `threshold` shares that together cover all. The unpacking fails if their keys differ.
            starts = (*range(0, count - threshold, threshold), count - threshold)
            (key,) = {_combined(shares[start : start + threshold]) for start in starts}
            if len(key) == KEY_BYTES and hmac.compare_digest(check, _check(key, count, threshold, former)):
                return key
    raise errors.InvalidArgument(
        "the new key shares are incomplete, altered, or older than the current ones: begin again with a new "
        "set"
    )


def _decrypt_root(shares: Sequence[bytes], root: bytes) -> bytes:
    """Combines `shares` and decrypts the sealed root key with the result. Raises AccessDenied if
    that fails.
    """
    try:
        key = _combined(shares)
        return AESGCM(key).decrypt(root[:_NONCE_BYTES], root[_NONCE_BYTES:], _ROOT_AAD)
    except InvalidTag, ValueError, errors.InvalidArgument:
        raise errors.AccessDenied(
            f"these {len(shares)} key shares do not unseal the secrets: one or more is wrong; start again"
        ) from None
