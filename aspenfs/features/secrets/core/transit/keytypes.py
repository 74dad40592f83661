"""The supported key types, under Vault's names, and the capabilities of each.

Beyond Vault's types there are aes256-gcm-siv, ML-DSA with its parameter set in the name, and sealed boxes
(`hpke-…`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, AESGCMSIV, ChaCha20Poly1305

from aspenfs import errors
from aspenfs.features.secrets.core.transit import asymmetric, symmetric
from aspenfs.features.secrets.core.transit.material import KeyMaterial, RawMaterial
from aspenfs.seams import Entropy

DEFAULT_TYPE: Final = "aes256-gcm96"
HMAC_KEY_BYTES: Final = 32
HMAC_KEY_BYTES_MAX: Final = 512


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyType:
    """One key type: its capabilities, and how its keys are generated and loaded.

    `generate` returns a new version's stored secret, and `load` turns that into key material. `derive` does
    so for (secret, context, is convergent). `display` is Vault's name for a public key of this type. Times
    are for one operation, measured on a slow machine.
    """

    name: str
    sizes: range = range(32, 33)  # bytes that the secret can have, if it is not PKCS #8
    generate: Callable[[Entropy], bytes]
    load: Callable[[bytes], KeyMaterial]
    derive: Callable[[bytes, bytes, bool], KeyMaterial] | None = None
    encrypts: bool = False
    signs: bool = False
    takes_associated_data: bool = False
    is_convergent: bool = False  # supports convergent encryption
    display: str = ""
    operation_us: int = 10
    generation_us: int = 100


def _aead(
    name: str, make: Callable[[bytes], symmetric.Aead], key_bytes: int = 32, nonce_bytes: int = 12
) -> KeyType:
    return KeyType(
        name=name,
        sizes=range(key_bytes, key_bytes + 1),
        generate=lambda entropy: entropy.random_bytes(key_bytes),
        load=lambda secret: symmetric.AeadMaterial(secret, make(secret), nonce_bytes),
        derive=partial(symmetric.derived_cipher, make, key_bytes, nonce_bytes),
        encrypts=True,
        takes_associated_data=True,
        is_convergent=True,
    )


def _rsa(bits: int, operation_us: int, generation_us: int) -> KeyType:
    return KeyType(
        name=f"rsa-{bits}",
        sizes=range(0),
        generate=lambda entropy: asymmetric.to_der(rsa.generate_private_key(65537, bits)),
        load=asymmetric.RsaMaterial,
        encrypts=True,
        signs=True,
        display=f"rsa-{bits}",
        operation_us=operation_us,
        generation_us=generation_us,
    )


def _ecdsa(curve: ec.EllipticCurve, display: str, operation_us: int) -> KeyType:
    return KeyType(
        name=f"ecdsa-p{curve.key_size}",
        sizes=range(0),
        generate=lambda entropy: asymmetric.to_der(ec.generate_private_key(curve)),
        load=asymmetric.EcdsaMaterial,
        signs=True,
        display=display,
        operation_us=operation_us,
        generation_us=operation_us,
    )


def _mldsa(name: str, make: Any) -> KeyType:
    return KeyType(
        name=name,
        generate=lambda entropy: entropy.random_bytes(32),
        load=lambda secret: asymmetric.MldsaMaterial(make.from_seed_bytes(secret)),
        signs=True,
        display=name,
        operation_us=4_000,
    )


def _box(name: str, load: Callable[[bytes], KeyMaterial]) -> KeyType:
    return KeyType(
        name=name,
        generate=lambda entropy: entropy.random_bytes(32),
        load=load,
        encrypts=True,
        takes_associated_data=True,
        display=name,
        operation_us=300,
    )


_TYPES: Final = (
    _aead("aes128-gcm96", AESGCM, key_bytes=16),
    _aead("aes256-gcm96", AESGCM),
    _aead("aes256-gcm-siv", AESGCMSIV),
    _aead("chacha20-poly1305", ChaCha20Poly1305),
    _aead("xchacha20-poly1305", symmetric.XChaCha20Poly1305, nonce_bytes=24),
    KeyType(
        name="ed25519",
        sizes=range(64, 65),
        generate=lambda entropy: asymmetric.ed25519_secret(entropy.random_bytes(32)),
        load=asymmetric.Ed25519Material,
        derive=lambda secret, context, _: asymmetric.Ed25519Material(
            asymmetric.ed25519_secret(symmetric.derive(secret, context, 32))
        ),
        signs=True,
        display="ed25519",
        operation_us=300,
    ),
    _ecdsa(ec.SECP256R1(), "P-256", 200),
    _ecdsa(ec.SECP384R1(), "P-384", 1_500),
    _ecdsa(ec.SECP521R1(), "P-521", 1_500),
    _rsa(2048, 2_000, 1_000_000),
    _rsa(3072, 5_000, 3_000_000),
    _rsa(4096, 20_000, 10_000_000),
    *(_mldsa(name, make) for name, make in asymmetric.MLDSA.items()),
    _box("hpke-x25519", asymmetric.x25519_box),
    _box("hpke-mlkem768-x25519", asymmetric.hybrid_box),
    KeyType(
        name="hmac",
        sizes=range(HMAC_KEY_BYTES, HMAC_KEY_BYTES_MAX + 1),
        generate=lambda entropy: entropy.random_bytes(HMAC_KEY_BYTES),
        load=RawMaterial,
    ),
)
KEY_TYPES: Final = {key_type.name: key_type for key_type in _TYPES}


def find_type(name: str) -> KeyType:
    key_type = KEY_TYPES.get(name)
    if key_type is None:
        raise errors.InvalidArgument(f"unknown key type {name[:40]}; must be one of {', '.join(KEY_TYPES)}")
    return key_type
