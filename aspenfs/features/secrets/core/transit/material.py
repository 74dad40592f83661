"""Key material: one version of a key, loaded and ready for cryptographic operations.

The engine first checks in `KeyType` whether a type encrypts or signs, so unsupported methods are never
called. Invalid input raises InvalidArgument.
"""

import base64
import hashlib
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, Final

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from aspenfs import errors
from aspenfs.seams import Entropy

# Vault's names, and those of hashlib and hmac.
HASHES: Final = {
    "sha1": "sha1",
    "sha2-224": "sha224",
    "sha2-256": "sha256",
    "sha2-384": "sha384",
    "sha2-512": "sha512",
    "sha3-224": "sha3_224",
    "sha3-256": "sha3_256",
    "sha3-384": "sha3_384",
    "sha3-512": "sha3_512",
}
ALGORITHMS: Final[dict[str, hashes.HashAlgorithm]] = {
    "sha1": hashes.SHA1(),
    "sha2-224": hashes.SHA224(),
    "sha2-256": hashes.SHA256(),
    "sha2-384": hashes.SHA384(),
    "sha2-512": hashes.SHA512(),
    "sha3-224": hashes.SHA3_224(),
    "sha3-256": hashes.SHA3_256(),
    "sha3-384": hashes.SHA3_384(),
    "sha3-512": hashes.SHA3_512(),
}
SALT_AUTO = 0
SALT_AS_HASH = -1


@dataclass(frozen=True, slots=True)
class SigningOptions:
    """The options of a signature. As in Vault, a key type ignores those that do not apply to it.

    `hash` is a name in `HASHES`, or "none" to let RSA sign the input itself. `salt_length` is in bytes, or
    SALT_AUTO or SALT_AS_HASH. `jws` selects the encoding of RFC 7515. `context` is for ML-DSA (FIPS 204
    §5.2).
    """

    hash: str = "sha2-256"
    prehashed: bool = False
    scheme: str = "pss"
    salt_length: int = SALT_AUTO
    jws: bool = False
    context: bytes = b""

    def digest(self, data: bytes) -> bytes:
        return data if self.prehashed else hashlib.new(HASHES[self.hash], data).digest()


class KeyMaterial(ABC):
    """A loaded key. `private` and `public` export it as Vault does, in the `form` "", "raw", "der"
    or "pem".
    """

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"  # never the key

    def encrypt(self, plaintext: bytes, associated: bytes, entropy: Entropy) -> bytes:
        raise NotImplementedError

    def decrypt(self, ciphertext: bytes, associated: bytes) -> bytes:
        raise NotImplementedError

    def sign(self, data: bytes, how: SigningOptions) -> bytes:
        raise NotImplementedError

    def verify(self, data: bytes, signature: bytes, how: SigningOptions) -> bool:
        """Returns whether the signature is valid. A malformed signature gives False, not an error."""
        raise NotImplementedError

    @abstractmethod
    def private(self, form: str) -> str: ...

    def public(self, form: str) -> str:
        raise errors.InvalidArgument("this type of key has no public key")


class RawMaterial(KeyMaterial):
    """A key that is exported as its raw bytes, in base64."""

    def __init__(self, secret: bytes, public: bytes = b"") -> None:
        self._secret = secret
        self._public = public

    def private(self, form: str) -> str:
        check_form(form, "", "raw")
        return base64.b64encode(self._secret).decode()

    def public(self, form: str) -> str:
        if not self._public:
            return super().public(form)
        check_form(form, "", "raw")
        return base64.b64encode(self._public).decode()


class PairMaterial(KeyMaterial):
    """A key pair that can be exported as PEM or DER. `classic` is the private key format that Vault exports
    by default.
    """

    classic = PrivateFormat.PKCS8

    def __init__(self, key: Any) -> None:
        self.private_key = key
        self.public_key = key.public_key()

    def private(self, form: str) -> str:
        check_form(form, "", "der", "pem")
        if form == "der":
            return base64.b64encode(
                self.private_key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())
            ).decode()
        shape = PrivateFormat.PKCS8 if form else self.classic
        text: bytes = self.private_key.private_bytes(Encoding.PEM, shape, NoEncryption())
        return text.decode()

    def public(self, form: str) -> str:
        check_form(form, "", "der", "pem")
        if form == "der":
            return base64.b64encode(
                self.public_key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
            ).decode()
        text: bytes = self.public_key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        return text.decode()


def check_form(form: str, *possible: str) -> None:
    if form not in possible:
        names = ", ".join(repr(name) for name in possible)
        raise errors.InvalidArgument(
            f"format: {form!r} is not valid for this type of key, which supports {names}"
        )
