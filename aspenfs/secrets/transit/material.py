"""Material: the key of one version, ready for use; what it can do depends on its type.

The engine asks `KeyType` first whether a type encrypts or signs, so the methods that a type lacks are never
called. What a caller got wrong raises InvalidArgument.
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
SALT_AUTO, SALT_AS_HASH = 0, -1


@dataclass(frozen=True, slots=True)
class Signing:
    """How to sign: what a type does not need it ignores, as Vault does.

    `hash`: a name of `HASHES`, or "none": RSA signs the input itself. `salt_length`: bytes, or one of the
    two constants. `jws`: the form of JSON Web Signatures, RFC 7515. `context`: of ML-DSA, FIPS 204 §5.2."""

    hash: str = "sha2-256"
    prehashed: bool = False
    scheme: str = "pss"
    salt_length: int = SALT_AUTO
    jws: bool = False
    context: bytes = b""

    def digest(self, data: bytes) -> bytes:
        return data if self.prehashed else hashlib.new(HASHES[self.hash], data).digest()


class Material(ABC):
    """`private` and `public` give the text that Vault exports; `form` is "", "raw", "der" or "pem"."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"  # never the key

    def encrypt(self, plaintext: bytes, associated: bytes, entropy: Entropy) -> bytes:
        raise NotImplementedError

    def decrypt(self, ciphertext: bytes, associated: bytes) -> bytes:
        raise NotImplementedError

    def sign(self, data: bytes, how: Signing) -> bytes:
        raise NotImplementedError

    def verify(self, data: bytes, signature: bytes, how: Signing) -> bool:
        """False whatever is wrong with the signature."""
        raise NotImplementedError

    @abstractmethod
    def private(self, form: str) -> str: ...

    def public(self, form: str) -> str:
        raise errors.InvalidArgument("this type of key has no public key")


class RawMaterial(Material):
    """A key that is exported as its bytes."""

    def __init__(self, secret: bytes, public: bytes = b"") -> None:
        self._secret, self._public = secret, public

    def private(self, form: str) -> str:
        check_form(form, "", "raw")
        return base64.b64encode(self._secret).decode()

    def public(self, form: str) -> str:
        if not self._public:
            return super().public(form)
        check_form(form, "", "raw")
        return base64.b64encode(self._public).decode()


class PairMaterial(Material):
    """A key pair that X.509 has a form for. `classic`: the form that OpenSSL had before PKCS #8, which Vault
    exports unless asked for another."""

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
        raise errors.InvalidArgument(f"format: {form!r} is not for this type of key, which has {names}")
