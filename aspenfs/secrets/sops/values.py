"""Values of a SOPS file: their types, the bytes that the MAC covers, and how one is sealed.

    ENC[AES256_GCM,data:BASE64,iv:BASE64,tag:BASE64,type:str]

The additional data is the path of the value, so a sealed value does not open at another place. Numbers and
times have the text that Go gives them, for the original hashes that.
"""

import base64
import binascii
import re
from decimal import Decimal
from enum import Enum
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs import errors


class Comment(str):
    """Its text, without the mark that begins it."""

    __slots__ = ()


class Time(str):
    """A time that YAML has without quotes, as RFC 3339 writes it."""

    __slots__ = ()


class Sealed(str):
    """A value as it stands in an encrypted file."""

    __slots__ = ()


class Empty(Enum):
    """What has no values below it, but is no value."""

    MAPPING = "{}"
    LIST = "[]"


Value = str | int | float | bool | Empty | None

IV_BYTES: Final = 32
_TAG_BYTES: Final = 16
_SEALED: Final = re.compile(r"ENC\[AES256_GCM,data:([^,]*),iv:([^,]+),tag:([^,]+),type:(\w+)\]")
_WHOLE: Final = re.compile(r"-?[1-9][0-9]{0,300}|0")
INT_MAX: Final = (1 << 63) - 1


def whole(text: str) -> str:
    """Text that was written with escapes: halves of surrogate pairs are joined, or replaced if alone."""
    return (
        text if text.isascii() else text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    )


def is_leaf(value: Value) -> bool:
    """Whether there is anything to encrypt."""
    return value is not None and not isinstance(value, Empty)


def text_of(value: Value) -> str:
    """As Go writes it, and so SOPS before it encrypts or hashes."""
    if isinstance(value, bool):
        return "True" if value else "False"
    return _float_text(value) if isinstance(value, float) else str(value)


def _float_text(value: float) -> str:
    if value != value:
        return "NaN"
    if value in (float("inf"), float("-inf")):
        return "+Inf" if value > 0 else "-Inf"
    text = format(Decimal(repr(value)), "f")
    return text.rstrip("0").rstrip(".") if "." in text else text


def bytes_of(value: Value) -> bytes:
    """What the MAC covers. Bytes that are no text are kept in `value` as surrogates."""
    return text_of(value).encode("utf-8", "surrogateescape")


def _type_of(value: Value) -> str:
    match value:
        case Comment():
            return "comment"
        case Time():
            return "time"
        case bool():
            return "bool"
        case int():
            return "int" if abs(value) <= INT_MAX else "float"
        case float():
            return "float"
    return "str"


def seal(value: Value, key: bytes, path: str, iv: bytes) -> Sealed:
    """Not for the empty text, which SOPS leaves in clear."""
    data = bytes_of(value)
    sealed = AESGCM(key).encrypt(iv, data, path.encode("utf-8", "surrogateescape"))
    parts = (sealed[:-_TAG_BYTES], iv, sealed[-_TAG_BYTES:])
    encoded = [base64.b64encode(part).decode() for part in parts]
    return Sealed("ENC[AES256_GCM,data:{},iv:{},tag:{},type:{}]".format(*encoded, _type_of(value)))


def unseal(text: str, key: bytes, path: str) -> Value:
    """InvalidArgument, without any value in it, if `text` is not sealed, or with another key or for another
    path."""
    if not text:
        return text  # an empty text has no sealed form
    found = _SEALED.fullmatch(text.strip())
    if found is None:
        raise errors.InvalidArgument("is not encrypted, and should be")
    try:
        data, iv, tag = (base64.b64decode(part, validate=True) for part in found.groups()[:3])
        if len(tag) != _TAG_BYTES:
            raise ValueError
        plain = AESGCM(key).decrypt(iv, data + tag, path.encode("utf-8", "surrogateescape"))
        return _typed(plain.decode("utf-8", "surrogateescape"), found[4])
    except (InvalidTag, binascii.Error, ValueError, KeyError):
        raise errors.InvalidArgument("does not open: it was changed, or moved from another place") from None


def _typed(text: str, kind: str) -> Value:
    match kind:
        case "str" | "bytes":
            return text
        case "int" | "int64":
            return int(text)
        case "float":  # all of JSON's are
            return int(text) if _WHOLE.fullmatch(text) else float(text)
        case "bool":
            return {"true": True, "false": False}[text.lower()]
        case "time":
            return Time(text)
        case "comment":
            return Comment(text)
    raise ValueError(kind)
