"""Private keys of issuers and certificates: supported types, generation, loading and signing.

Storage is in `state.py`, PEM parsing in `pem.py`.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_der_private_key,
)

from aspenfs import errors
from aspenfs.crypto.pem import UNREADABLE

PrivateKey = rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey
Hash = hashes.SHA256 | hashes.SHA384 | hashes.SHA512

_DER_BYTES_MAX: Final = 5_000  # of an RSA key of 8192 bits: some 4,700
_RSA_BITS: Final = (2048, 3072, 4096, 8192)
_CURVES: Final[dict[int, Callable[[], ec.EllipticCurve]]] = {
    224: ec.SECP224R1,
    256: ec.SECP256R1,
    384: ec.SECP384R1,
    521: ec.SECP521R1,
}
_CURVE_BITS: Final = {"secp224r1": 224, "secp256r1": 256, "secp384r1": 384, "secp521r1": 521}
_HASHES: Final[dict[int, Callable[[], Hash]]] = {256: hashes.SHA256, 384: hashes.SHA384, 512: hashes.SHA512}


class KeyKind(NamedTuple):
    """A key type (rsa, ec, ed25519; in a role also any) and its size in bits, 0 if the type has no choice of
    size.
    """

    type: str
    bits: int


def kind(key_type: str, bits: int) -> KeyKind:
    """Validates a key type and size; `bits` 0 selects the default size. Raises InvalidArgument if
    unsupported.
    """
    match key_type:
        case "rsa" if bits in (0, *_RSA_BITS):
            return KeyKind("rsa", bits or 2048)
        case "ec" if bits in (0, *_CURVES):
            return KeyKind("ec", bits or 256)
        case "ed25519" | "any":
            return KeyKind(key_type, 0)
        case "rsa" | "ec":
            raise errors.InvalidArgument(f"unsupported bit length for {key_type.upper()} key: {bits}")
    raise errors.InvalidArgument(f"unknown key type {key_type}; must be rsa, ec or ed25519")


def kind_of(key: PublicKeyTypes) -> KeyKind:
    """Returns the type and size of a public key. Raises InvalidArgument if the type or curve is
    unsupported.
    """
    if isinstance(key, rsa.RSAPublicKey):
        return KeyKind("rsa", key.key_size)
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVE_BITS:
        return KeyKind("ec", _CURVE_BITS[key.curve.name])
    if isinstance(key, ed25519.Ed25519PublicKey):
        return KeyKind("ed25519", 0)
    raise errors.InvalidArgument(
        "unknown key type: a key must be RSA, Ed25519, or on the curves P-224 to P-521"
    )


def new_key(wanted: KeyKind) -> PrivateKey:
    """Generates a private key. An RSA key takes from 0.1 s to several seconds."""
    match wanted.type:
        case "rsa":
            return rsa.generate_private_key(public_exponent=65537, key_size=wanted.bits)
        case "ec":
            return ec.generate_private_key(_CURVES[wanted.bits]())
    assert wanted.type == "ed25519", "a role with key_type=any cannot generate keys"
    return ed25519.Ed25519PrivateKey.generate()


def to_pkcs8(key: PrivateKey) -> bytes:
    return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


def load_trusted(der: bytes) -> PrivateKey:
    """Loads a stored PKCS #8 key without validation, since it was validated before it was stored."""
    key = load_der_private_key(der, None, unsafe_skip_rsa_key_validation=True)
    assert isinstance(key, PrivateKey)
    return key


def load_and_validate(der: bytes) -> PrivateKey:
    """Loads an imported private key and checks that it is consistent, which takes up to 5 s for RSA.

    Raises ValueError if it is malformed, TypeError if it is encrypted, and InvalidArgument if it is
    unsupported.
    """
    if len(der) > _DER_BYTES_MAX:
        raise errors.InvalidArgument("the private key is too large: the limit for RSA is 8192 bits")
    key = load_der_private_key(der, None)
    kind_of(key.public_key())  # raises for an unsupported type or curve
    assert isinstance(key, PrivateKey)
    return key


def public_der(key: PublicKeyTypes) -> bytes:
    return key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def signing_hash(key: PrivateKey, signature_bits: int) -> Hash | None:
    """Returns the hash to sign with: by `signature_bits` for RSA, by the curve's size for ECDSA, None for
    Ed25519.
    """
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return None
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return _HASHES[{384: 384, 521: 512}.get(key.curve.key_size, 256)]()
    return _HASHES[signature_bits or 256]()


def check_signature_bits(bits: int) -> None:
    if bits not in (0, *_HASHES):
        raise errors.InvalidArgument(f"unsupported hash signature algorithm: {bits}")


def rsa_padding(
    key: PrivateKey, algorithm: Hash | None, use_pss: bool
) -> padding.PSS | padding.PKCS1v15 | None:
    if not isinstance(key, rsa.RSAPrivateKey) or algorithm is None:
        return None
    if not use_pss:
        return padding.PKCS1v15()
    return padding.PSS(mgf=padding.MGF1(algorithm), salt_length=padding.PSS.DIGEST_LENGTH)


def sign(key: PrivateKey, message: bytes) -> bytes:
    """Signs deterministically, so that every node produces the same bytes. The hash is `signing_hash(key,
    0)`.
    """
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return key.sign(message)
    algorithm = signing_hash(key, 0)
    assert algorithm is not None
    if isinstance(key, ec.EllipticCurvePrivateKey):
        return key.sign(message, ec.ECDSA(algorithm, deterministic_signing=True))
    return key.sign(message, padding.PKCS1v15(), algorithm)


def private_key(der: bytes, field: str) -> PrivateKey:
    """Parses and validates a DER private key, which takes up to 5 s for RSA. Raises InvalidArgument."""
    try:
        return load_and_validate(der)
    except TypeError:
        raise errors.InvalidArgument(f"{field}: the private key is encrypted; decrypt it first") from None
    except UNREADABLE:
        raise errors.InvalidArgument(f"{field}: the private key could not be parsed") from None
