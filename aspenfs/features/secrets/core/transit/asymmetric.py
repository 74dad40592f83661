"""Key material for key pairs: RSA, ECDSA, Ed25519, ML-DSA, and sealed boxes.

A sealed box is HPKE (RFC 9180) in base mode with HKDF-SHA256 and AES-256-GCM: anybody with the public key can
encrypt, and only the engine can decrypt. The `vault:v1:` prefix is added in `batch.py`.
"""

import hashlib
from typing import Any, Final

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hashes, hpke
from cryptography.hazmat.primitives.asymmetric import ec, mldsa, mlkem, padding, x25519
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.utils import (
    NoDigestInfo,
    Prehashed,
    decode_dss_signature,
    encode_dss_signature,
)
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_der_private_key,
)

from aspenfs import errors
from aspenfs.features.secrets.core.transit.material import (
    ALGORITHMS,
    SALT_AS_HASH,
    SALT_AUTO,
    PairMaterial,
    RawMaterial,
    SigningOptions,
)
from aspenfs.seams import Entropy

_SHA2: Final = (hashes.SHA1(), hashes.SHA224(), hashes.SHA256(), hashes.SHA384(), hashes.SHA512())
_BY_SIZE: Final = {algorithm.digest_size: algorithm for algorithm in _SHA2}
_OAEP: Final = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None)


def to_der(key: Any) -> bytes:
    """Serializes an RSA or ECDSA private key to its stored form, PKCS #8 in DER."""
    encoded: bytes = key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
    return encoded


class RsaMaterial(PairMaterial):
    classic = PrivateFormat.TraditionalOpenSSL

    def __init__(self, secret: bytes) -> None:
        # Validation takes 100 ms, and a stored key was validated when it was imported.
        super().__init__(load_der_private_key(secret, None, unsafe_skip_rsa_key_validation=True))

    def encrypt(self, plaintext: bytes, associated: bytes, entropy: Entropy) -> bytes:
        most = self.private_key.key_size // 8 - 2 - 2 * 32  # OAEP's padding has two SHA-256 digests
        if len(plaintext) > most:
            raise errors.InvalidArgument(
                f"plaintext is too large: {len(plaintext)} bytes, the limit for this "
                f"key is {most}; use a data key for more"
            )
        sealed: bytes = self.public_key.encrypt(plaintext, _OAEP)
        return sealed

    def decrypt(self, ciphertext: bytes, associated: bytes) -> bytes:
        try:
            plaintext: bytes = self.private_key.decrypt(ciphertext, _OAEP)
        except ValueError:
            raise errors.InvalidArgument("failed to RSA decrypt the ciphertext") from None
        return plaintext

    def sign(self, data: bytes, how: SigningOptions) -> bytes:
        self._check(how)
        digest = self._digest(data, how)
        signature: bytes = self.private_key.sign(
            digest, self._padding(how, padding.PSS.MAX_LENGTH), _algorithm(how)
        )
        return signature

    def verify(self, data: bytes, signature: bytes, how: SigningOptions) -> bool:
        self._check(how)
        digest = self._digest(data, how)
        try:
            self.public_key.verify(signature, digest, self._padding(how, padding.PSS.AUTO), _algorithm(how))
        except InvalidSignature, ValueError:
            return False
        return True

    def _check(self, how: SigningOptions) -> None:
        if how.scheme == "pss" and how.hash != "none":
            # PSS's encoded message has one bit less than the key, and holds salt, digest and two bytes.
            most = (self.private_key.key_size + 6) // 8 - 2 - ALGORITHMS[how.hash].digest_size
            if how.salt_length > most:
                raise errors.InvalidArgument(
                    f"requested salt length {how.salt_length} is invalid: the limit is {most}"
                )

    def _digest(self, data: bytes, how: SigningOptions) -> bytes:
        if how.hash == "none":
            if len(data) > self.private_key.key_size // 8 - 11:  # the least padding of PKCS #1 v1.5
                raise errors.InvalidArgument(
                    f"input is too large to sign without a hash: {len(data)} bytes, "
                    f"the limit is {self.private_key.key_size // 8 - 11}"
                )
            return data
        digest = how.digest(data)
        size = ALGORITHMS[how.hash].digest_size
        if len(digest) != size:
            raise errors.InvalidArgument(
                f"input: a {how.hash} hash must have {size} bytes, not {len(digest)}"
            )
        return digest

    def _padding(self, how: SigningOptions, auto: Any) -> padding.PKCS1v15 | padding.PSS:
        if how.scheme == "pkcs1v15":
            return padding.PKCS1v15()
        salt = {SALT_AUTO: auto, SALT_AS_HASH: padding.PSS.DIGEST_LENGTH}.get(
            how.salt_length, how.salt_length
        )
        return padding.PSS(padding.MGF1(ALGORITHMS[how.hash]), salt)


def _algorithm(how: SigningOptions) -> Any:
    return NoDigestInfo() if how.hash == "none" else Prehashed(ALGORITHMS[how.hash])


class EcdsaMaterial(PairMaterial):
    classic = PrivateFormat.TraditionalOpenSSL

    def __init__(self, secret: bytes) -> None:
        super().__init__(load_der_private_key(secret, None))
        self._number_bytes = (self.private_key.curve.key_size + 7) // 8

    def sign(self, data: bytes, how: SigningOptions) -> bytes:
        signature: bytes = self.private_key.sign(*self._digest(data, how))
        if not how.jws:
            return signature
        return b"".join(
            number.to_bytes(self._number_bytes, "big") for number in decode_dss_signature(signature)
        )

    def verify(self, data: bytes, signature: bytes, how: SigningOptions) -> bool:
        digest, algorithm = self._digest(data, how)
        if how.jws:
            half = self._number_bytes
            if len(signature) != 2 * half:
                return False
            numbers = int.from_bytes(signature[:half], "big"), int.from_bytes(signature[half:], "big")
            signature = encode_dss_signature(*numbers)
        try:
            self.public_key.verify(signature, digest, algorithm)
        except InvalidSignature, ValueError:
            return False
        return True

    def _digest(self, data: bytes, how: SigningOptions) -> tuple[bytes, ec.ECDSA]:
        """Returns the digest to sign and an ECDSA algorithm for it, chosen by the digest's size, which is all
        that matters.
        """
        digest = how.digest(data)
        algorithm = _BY_SIZE.get(len(digest))
        if algorithm is None:
            raise errors.InvalidArgument(
                f"input: {len(digest)} bytes is not the length of any supported hash"
            )
        return digest, ec.ECDSA(Prehashed(algorithm))


class Ed25519Material(PairMaterial):
    """An Ed25519 key. `secret` is Go's 64-byte form, seed plus public key, since Vault derives keys from all
    of it.
    """

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        super().__init__(Ed25519PrivateKey.from_private_bytes(secret[:32]))

    def sign(self, data: bytes, how: SigningOptions) -> bytes:
        signature: bytes = self.private_key.sign(data)
        return signature

    def verify(self, data: bytes, signature: bytes, how: SigningOptions) -> bool:
        try:
            self.public_key.verify(signature, data)
        except InvalidSignature, ValueError:
            return False
        return True

    def private(self, form: str) -> str:
        return RawMaterial(self._secret).private(form) if form in ("", "raw") else super().private(form)

    def public(self, form: str) -> str:
        if form in ("", "raw"):
            return RawMaterial(b"", self.public_key.public_bytes_raw()).public(form)
        return super().public(form)


def ed25519_secret(seed: bytes) -> bytes:
    return seed + Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()


class MldsaMaterial(PairMaterial):
    """An ML-DSA key (FIPS 204). The algorithm hashes the message itself, so `prehashed` is ignored."""

    def sign(self, data: bytes, how: SigningOptions) -> bytes:
        signature: bytes = self.private_key.sign(data, how.context)
        return signature

    def verify(self, data: bytes, signature: bytes, how: SigningOptions) -> bool:
        try:
            self.public_key.verify(signature, data, how.context)
        except InvalidSignature, ValueError:
            return False
        return True


MLDSA: Final = {
    "ml-dsa-44": mldsa.MLDSA44PrivateKey,
    "ml-dsa-65": mldsa.MLDSA65PrivateKey,
    "ml-dsa-87": mldsa.MLDSA87PrivateKey,
}


class BoxMaterial(RawMaterial):
    """An HPKE key pair for sealed boxes. The associated data are passed as HPKE's `info`."""

    def __init__(self, secret: bytes, kem: hpke.KEM, key: Any, public: bytes) -> None:
        super().__init__(secret, public)
        self._suite = hpke.Suite(kem, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_256_GCM)
        self._key = key
        self._public_key = key.public_key()

    def encrypt(self, plaintext: bytes, associated: bytes, entropy: Entropy) -> bytes:
        return self._suite.encrypt(plaintext, self._public_key, associated or None)

    def decrypt(self, ciphertext: bytes, associated: bytes) -> bytes:
        try:
            return self._suite.decrypt(ciphertext, self._key, associated or None)
        except InvalidTag, ValueError:
            raise errors.InvalidArgument("cipher: message authentication failed") from None


def x25519_box(secret: bytes) -> BoxMaterial:
    key = x25519.X25519PrivateKey.from_private_bytes(secret)
    return BoxMaterial(secret, hpke.KEM.X25519, key, key.public_key().public_bytes_raw())


def hybrid_box(secret: bytes) -> BoxMaterial:
    """Derives an MLKEM768-X25519 key pair (X-Wing, draft-ietf-hpke-pq) from one seed of 32 bytes."""
    seeds = hashlib.shake_256(secret).digest(96)
    lattice = mlkem.MLKEM768PrivateKey.from_seed_bytes(seeds[:64])
    curve = x25519.X25519PrivateKey.from_private_bytes(seeds[64:])
    public = lattice.public_key().public_bytes_raw() + curve.public_key().public_bytes_raw()
    return BoxMaterial(
        secret, hpke.KEM.MLKEM768_X25519, hpke.MLKEM768X25519PrivateKey(lattice, curve), public
    )
