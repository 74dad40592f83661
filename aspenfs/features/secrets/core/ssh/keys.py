"""Keys and certificates in OpenSSH's formats (PROTOCOL.certkeys): parsing, generation and signing.

Which certificates may be signed is decided in `roles.py`.
"""

import base64
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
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
_SECURITY_KEYS: Final = (b"sk-ssh-ed25519@openssh.com", b"sk-ecdsa-sha2-nistp256@openssh.com")  # PROTOCOL.u2f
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


class SubjectKey(NamedTuple):
    """A key to certify. That of a FIDO security key has an `application` too, such as b"ssh:"."""

    plain: PublicKey
    application: bytes | None = None

    @property
    def wire(self) -> bytes:
        if self.application is None:
            return wire_form(self.plain)
        name, *numbers = _split(wire_form(self.plain))
        return _strings(b"sk-%b@openssh.com" % name, *numbers, self.application)


def kind(key_type: str, bits: int, rsa_bits: int) -> KeyKind:
    """Returns the kind of a key to generate; `rsa_bits` is RSA's default size. Raises InvalidArgument."""
    if (named := KINDS.get(key_type)) is None:
        raise errors.InvalidArgument(f"key_type: must be one of {', '.join(KINDS)}")
    chosen = keys.kind(named.type, bits or named.bits or (rsa_bits if named.type == "rsa" else 0))
    if named.bits not in (0, chosen.bits) or chosen == ("ec", 224):
        raise errors.InvalidArgument(f"key_bits: SSH does not support {key_type} keys of {bits} bits")
    return chosen


def read_public(text: str) -> PublicKey:
    """Parses the public key of an authority. Raises InvalidArgument."""
    if (key := read_subject(text)).application is not None:
        raise errors.InvalidArgument("public_key: a security key cannot be used as the CA key")
    return key.plain


def read_subject(text: str) -> SubjectKey:
    """Parses a line of a .pub file, or its base64 part alone. Raises InvalidArgument."""
    words = text[:_TEXT_CHARS_MAX].split()
    with suppress(ValueError, IndexError, UnsupportedAlgorithm):
        # The base64 begins with the length of the type's name, whose three zero bytes give "AAAA".
        body = words[0] if words[0].startswith("AAAA") else words[1]
        wire = base64.b64decode(body, validate=True)
        name = wire[4 : 4 + int.from_bytes(wire[:4], "big")]
        application = None
        if name in _SECURITY_KEYS:
            _, *numbers, application = _split(wire)
            name = name.removeprefix(b"sk-").removesuffix(b"@openssh.com")
            wire = _strings(name, *numbers)
        # The library would take a certificate for the plain key in it.
        if name.decode() not in KINDS:
            raise errors.InvalidArgument(
                "public_key: only RSA, ECDSA and Ed25519 keys can be signed; not DSA or certificates"
            )
        key = serialization.load_ssh_public_key(name + b" " + base64.b64encode(wire))
        assert isinstance(key, PublicKey)
        if isinstance(key, rsa.RSAPublicKey) and key.key_size < _RSA_BITS_MIN:
            raise errors.InvalidArgument(
                f"public_key: OpenSSH needs RSA keys of {_RSA_BITS_MIN} bits or more"
            )
        return SubjectKey(key, application)
    raise errors.InvalidArgument(
        "public_key: must be an OpenSSH public key, such as the line in id_ed25519.pub"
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
    raise errors.InvalidArgument("private_key: must be an RSA, ECDSA or Ed25519 key without a passphrase")


def public_text(key: PublicKey) -> str:
    return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode() + "\n"


def private_text(key: PrivateKey) -> str:
    return key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()).decode()


def wire_form(key: PublicKey) -> bytes:
    return base64.b64decode(public_text(key).split()[1])


def sign(authority: PrivateKey, signer: str, key: PublicKey | SubjectKey, serial: int, claims: Claims) -> str:
    """Returns the line of a -cert.pub file. `signer` is one of `SIGNERS`.

    Raises InvalidArgument if it does not fit the authority's key.
    """
    if signer != "default" and not isinstance(authority, rsa.RSAPrivateKey):
        raise errors.InvalidArgument(
            f"the role's algorithm_signer {signer} needs an authority with an RSA key"
        )
    subject = key if isinstance(key, SubjectKey) else SubjectKey(key)
    kinds = serialization.SSHCertificateType
    builder = (
        serialization.SSHCertificateBuilder()
        .public_key(subject.plain)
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
    if signer == "rsa-sha2-256" or subject.application is not None:  # the library can write neither
        certificate = base64.b64decode(body)
        key_type, *public = _split(subject.wire)
        # The library's certificate begins with a label, a nonce and the key's fields, without an application.
        head_count = 2 + len(public) - (subject.application is not None)
        head = list(islice(_split(certificate), head_count))
        nonce = head[1]
        last = _strings(wire_form(authority.public_key()))  # the field before the signature
        terms = certificate[len(_strings(*head)) : certificate.rindex(last) + len(last)]
        label = key_type.removesuffix(b"@openssh.com") + b"-cert-v01@openssh.com"
        signed = _strings(label, nonce, *public) + terms
        body = base64.b64encode(signed + _strings(_signature(authority, signer, signed)))
    return f"{label.decode()} {body.decode()}\n"


def _signature(authority: PrivateKey, signer: str, data: bytes) -> bytes:
    """Signs in SSH's format: RFC 8332 for RSA, RFC 5656 for ECDSA, and RFC 8709 for Ed25519."""
    digests = {256: hashes.SHA256(), 384: hashes.SHA384(), 512: hashes.SHA512(), 521: hashes.SHA512()}
    if isinstance(authority, rsa.RSAPrivateKey):
        bits = 256 if signer == "rsa-sha2-256" else 512
        return _strings(b"rsa-sha2-%d" % bits, authority.sign(data, padding.PKCS1v15(), digests[bits]))
    if isinstance(authority, ec.EllipticCurvePrivateKey):
        pair = decode_dss_signature(authority.sign(data, ec.ECDSA(digests[authority.key_size])))
        numbers = (number.to_bytes(number.bit_length() // 8 + 1, "big") for number in pair)
        return _strings(b"ecdsa-sha2-nistp%d" % authority.key_size, _strings(*numbers))
    return _strings(b"ssh-ed25519", authority.sign(data))


def _strings(*parts: bytes) -> bytes:
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)


def _split(wire: bytes) -> Iterator[bytes]:
    """Yields the parts that `_strings` has joined. Raises ValueError if one is cut off."""
    while wire:
        end = 4 + int.from_bytes(wire[:4], "big")
        if end > len(wire):
            raise ValueError("truncated string in SSH wire format")
        yield wire[4:end]
        wire = wire[end:]
