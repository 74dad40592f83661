"""Reads the public SSH keys that people paste, and names them by their fingerprints."""

import base64
import hashlib
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_ssh_public_key

from aspenfs import errors

KEYS_MAX: Final = 16  # of one entity, so that all its rows fit into one commit
TITLE_CHARS_MAX: Final = 100
_TEXT_CHARS_MAX: Final = 4096  # an RSA key of 16384 bits, OpenSSH's longest, has 2,800
_LINES_MAX: Final = 100  # into which a key may be broken
_RSA_BITS_MIN: Final = 2048
_TYPES: Final = (
    "ssh-ed25519",
    "ssh-rsa",
    *(f"ecdsa-sha2-nistp{bits}" for bits in (256, 384, 521)),
    "sk-ssh-ed25519@openssh.com",
    "sk-ecdsa-sha2-nistp256@openssh.com",
)
_RFC_4716: Final = re.compile(r"-+ ?(BEGIN|END) SSH2 PUBLIC KEY ?-+|^[ \t]*[\w-]+:(.*\\\n)*.*", re.MULTILINE)
_BODY: Final = re.compile(r"\bAAAA[A-Za-z0-9+/]{40}")


@dataclass(frozen=True, slots=True, kw_only=True)
class PersonalKey:
    """An entity's public key. `text` is "TYPE BASE64", and `fingerprint` is as ssh-keygen -l prints it."""

    fingerprint: str
    text: str
    title: str
    created_ns: int


def fingerprint_of(wire: bytes) -> str:
    """Returns the fingerprint of a key in SSH's wire format, which is the base64 of a .pub file decoded."""
    return "SHA256:" + base64.b64encode(hashlib.sha256(wire).digest(), padded=False).decode()


def read_key(pasted: str, now_ns: int) -> PersonalKey:
    """Parses one key in OpenSSH's format or that of RFC 4716, even if its line was broken. Its comment
    becomes the title.

    Raises InvalidArgument, whose text never quotes the input.
    """
    if "PRIVATE KEY" in pasted or "PuTTY-User-Key-File" in pasted:
        raise errors.InvalidArgument(
            "key: this is a private key, which must stay with you; it was not stored. "
            "Specify the public one, from the file whose name ends in .pub"
        )
    text = pasted[:_TEXT_CHARS_MAX].replace("\ufeff", "").replace("\r\n", "\n")
    words = (_RFC_4716.sub("", text) if "BEGIN SSH2" in text else text).split()
    label = words.pop(0) if words and not words[0].startswith("AAAA") else ""
    if label.endswith("-cert-v01@openssh.com"):
        raise errors.InvalidArgument("key: this is a certificate; give the key itself")
    if label == "ssh-dss":
        raise errors.InvalidArgument(
            "key: DSA is too weak; generate another key with `ssh-keygen -t ed25519`"
        )
    # A broken key is several words. So this joins ever more of them, until they form a key.
    for count in range(1, min(len(words), _LINES_MAX) + 1):
        line = _canonical("".join(words[:count]))
        if line and label in ("", line.split()[0]):
            comment = " ".join(words[count:])
            if _BODY.search(comment) or len(pasted) > _TEXT_CHARS_MAX:
                raise errors.InvalidArgument("key: give one key at a time")
            title = "".join(filter(str.isprintable, comment))[:TITLE_CHARS_MAX]
            fingerprint = fingerprint_of(base64.b64decode(line.split()[1]))
            return PersonalKey(fingerprint=fingerprint, text=line, title=title, created_ns=now_ns)
    raise errors.InvalidArgument(
        "key: must be a complete public SSH key without options, such as the line in ~/.ssh/id_ed25519.pub"
    )


def _canonical(body: str) -> str:
    """Returns "TYPE BASE64" as sshd would write it, or "" if `body` is no whole key."""
    with suppress(ValueError, UnsupportedAlgorithm, NotImplementedError):
        wire = base64.b64decode(body, validate=True)
        kind = wire[4 : 4 + int.from_bytes(wire[:4], "big")].decode()  # the first string, after its length
        if kind in _TYPES:
            key = load_ssh_public_key(f"{kind} {body}".encode())
            if isinstance(key, rsa.RSAPublicKey) and key.key_size < _RSA_BITS_MIN:
                raise errors.InvalidArgument(f"key: an RSA key must have at least {_RSA_BITS_MIN} bits")
            if kind.startswith("sk-"):  # the library would write the plain key within it
                return f"{kind} {base64.b64encode(wire).decode()}"
            return key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    return ""
