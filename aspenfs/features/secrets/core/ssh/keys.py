"""Keys and certificates in OpenSSH's formats (PROTOCOL.certkeys): parsing, generation and signing.

Which certificates may be signed is decided in `roles.py`.
"""

import base64
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from aspenfs import errors
from aspenfs.features.secrets.core.pki import keys
from aspenfs.features.secrets.core.pki.keys import KeyKind, PrivateKey

PublicKey = rsa.RSAPublicKey | ec.EllipticCurvePublicKey | ed25519.Ed25519PublicKey

# Vault's and OpenSSH's names of key types. A size of 0 means that the name leaves it open.
KINDS: Final = {
    "ed25519": KeyKind("ed25519", 0),
    "ssh-ed25519": KeyKind("ed25519", 0),
    "ec": KeyKind("ec", 0),
    "ecdsa": KeyKind("ec", 0),
    **{f"ecdsa-sha2-nistp{bits}": KeyKind("ec", bits) for bits in (256, 384, 521)},
    "rsa": KeyKind("rsa", 0),
    "ssh-rsa": KeyKind("rsa", 0),
}
SIGNERS: Final = ("default", "rsa-sha2-256", "rsa-sha2-512")
_TEXT_CHARS_MAX: Final = 8_192  # a private RSA key of 8192 bits has some 6,500
_RSA_BITS_MIN: Final = 1024  # OpenSSH refuses shorter keys


class Claims(NamedTuple):
    """The content of a certificate. Without `principals` it is valid for all. Times are Unix seconds."""

    is_host: bool
    key_id: str
    principals: Sequence[str]
    valid_after_s: int
    valid_before_s: int
    critical_options: Mapping[str, str]
    extensions: Mapping[str, str]


def kind(key_type: str, bits: int, rsa_bits: int) -> KeyKind:
    """Returns the kind of a key to generate; `rsa_bits` is RSA's default size. Raises InvalidArgument."""
    if (named := KINDS.get(key_type)) is None:
        raise errors.InvalidArgument(f"key_type: is not one of {', '.join(KINDS)}")
    found = keys.kind(named.type, bits or named.bits or (rsa_bits if named.type == "rsa" else 0))
    if named.bits not in (0, found.bits) or found == ("ec", 224):
        raise errors.InvalidArgument(f"key_bits: SSH has no {key_type} keys of {bits} bits")
    return found


def read_public(text: str) -> PublicKey:
    """Parses a line of a .pub file, or its base64 part alone. Raises InvalidArgument."""
    words = text[:_TEXT_CHARS_MAX].split()
    with suppress(ValueError, IndexError, UnsupportedAlgorithm):
        body = words[0] if words[0].startswith("AAAA") else words[1]
        wire = base64.b64decode(body, validate=True)
        name = wire[4 : 4 + int.from_bytes(wire[:4], "big")]
        # The library would take a certificate, or the key of a security token, for the plain key in it.
        if name.decode() not in KINDS:
            raise errors.InvalidArgument(
                "public_key: only RSA, ECDSA and Ed25519 keys can be signed; not DSA, sk-* or certificates"
            )
        key = serialization.load_ssh_public_key(name + b" " + body.encode())
        assert isinstance(key, PublicKey)
        if isinstance(key, rsa.RSAPublicKey) and key.key_size < _RSA_BITS_MIN:
            raise errors.InvalidArgument(
                f"public_key: OpenSSH needs RSA keys of {_RSA_BITS_MIN} bits or more"
            )
        return key
    raise errors.InvalidArgument(
        "public_key: is not an OpenSSH public key, such as the line in id_ed25519.pub"
    )


def read_private(text: str) -> PrivateKey:
    """Parses and validates a private key in OpenSSH's format or PEM, which takes seconds for RSA.

    Raises InvalidArgument.
    """
    is_openssh = "BEGIN OPENSSH" in text
    load = serialization.load_ssh_private_key if is_openssh else serialization.load_pem_private_key
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        key = load(text[:_TEXT_CHARS_MAX].strip().encode(), None)
        if isinstance(key, PrivateKey):
            return key
    raise errors.InvalidArgument("private_key: is not an RSA, ECDSA or Ed25519 key without a passphrase")


def public_text(key: PublicKey) -> str:
    return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode() + "\n"


def private_text(key: PrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()


def wire_form(key: PublicKey) -> bytes:
    return base64.b64decode(public_text(key).split()[1])


def sign(authority: PrivateKey, signer: str, key: PublicKey, serial: int, claims: Claims) -> str:
    """Returns the line of a -cert.pub file. `signer` is one of `SIGNERS`.

    Raises InvalidArgument if it does not fit the authority's key.
    """
    if signer != "default" and not isinstance(authority, rsa.RSAPrivateKey):
        raise errors.InvalidArgument(
            f"the role's algorithm_signer {signer} needs an authority with an RSA key"
        )
    kinds = serialization.SSHCertificateType
    builder = (
        serialization.SSHCertificateBuilder()
        .public_key(key)
        .serial(serial)
        .type(kinds.HOST if claims.is_host else kinds.USER)
        .key_id(claims.key_id.encode())
        .valid_after(claims.valid_after_s)
        .valid_before(claims.valid_before_s)
    )
    principals = [name.encode() for name in claims.principals]
    for_all: Callable[[], serialization.SSHCertificateBuilder] = builder.valid_for_all_principals
    builder = builder.valid_principals(principals) if principals else for_all()
    for name, value in claims.critical_options.items():
        builder = builder.add_critical_option(name.encode(), value.encode())
    for name, value in claims.extensions.items():
        builder = builder.add_extension(name.encode(), value.encode())
    label, body = builder.sign(authority).public_bytes().split()
    if signer == "rsa-sha2-256":
        assert isinstance(authority, rsa.RSAPrivateKey)
        body = base64.b64encode(_with_sha256(authority, base64.b64decode(body)))
    return f"{label.decode()} {body.decode()}\n"


def _with_sha256(authority: rsa.RSAPrivateKey, certificate: bytes) -> bytes:
    """Replaces the library's rsa-sha2-512 signature by one of rsa-sha2-256, which has the same length.

    It is the certificate's last field: its length, then the algorithm and the signature with theirs.
    """
    size = (authority.key_size + 7) // 8
    start = len(certificate) - size - len("rsa-sha2-512") - 3 * 4
    signed, header = certificate[:start], certificate[start:-size]
    signature = authority.sign(signed, padding.PKCS1v15(), hashes.SHA256())
    return signed + header.replace(b"rsa-sha2-512", b"rsa-sha2-256") + signature
