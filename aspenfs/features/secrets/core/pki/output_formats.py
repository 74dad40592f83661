"""Formats certificates and keys for responses, according to Vault's fields `format` and
`private_key_format`.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.pki.keys import PrivateKey, kind_of

_FORMATS: Final = ("pem", "der", "pem_bundle")


def chosen_format(data: Mapping[str, Any]) -> str:
    """Validates both format fields and returns `format`. Call it first: a key that cannot be returned is
    lost.
    """
    form = fields.text(data, "format", "pem") or "pem"
    if form not in _FORMATS:
        raise errors.InvalidArgument('the "format" path parameter must be "pem", "der", or "pem_bundle"')
    if fields.text(data, "private_key_format", "der") not in ("der", "pkcs8", "pem", ""):
        raise errors.InvalidArgument("private_key_format: must be der or pkcs8")
    return form


def text_of(data: Mapping[str, Any], label: str, der: bytes) -> str:
    return base64.b64encode(der).decode() if chosen_format(data) == "der" else pem.pem(label, der)


def certificate(
    data: Mapping[str, Any], der: bytes, issuers: Sequence[bytes], key: PrivateKey | None = None
) -> dict[str, Any]:
    """Returns the response fields for a certificate. `issuers` is its chain in DER; for a root, the root
    itself.
    """
    shown = private_key(data, key) if key is not None else {}
    shown["certificate"] = text_of(data, "CERTIFICATE", der)
    shown["ca_chain"] = [text_of(data, "CERTIFICATE", issuer) for issuer in issuers]
    shown["issuing_ca"] = shown["ca_chain"][0]
    if chosen_format(data) == "pem_bundle":
        parts = [shown["certificate"], *(text for text in shown["ca_chain"] if text != shown["certificate"])]
        shown["certificate"] = "\n".join([shown["private_key"], *parts] if key is not None else parts)
    return shown


def authority_key_id(signed: x509.Certificate) -> str:
    """Returns a certificate's authority key identifier, formatted as 3f:0a:…, or "" if it has none."""
    try:
        named = signed.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
    except x509.ExtensionNotFound:
        return ""
    return (named.key_identifier or b"").hex(":")


def unused_key_format(data: Mapping[str, Any], key: PrivateKey | None) -> list[str]:
    """Returns a warning if the request sets `private_key_format` although the response has no
    private `key`.
    """
    reason = "the response has no private key"
    return unused(data, "private_key_format", reason, private_key_format="der") if key is None else []


def private_key(data: Mapping[str, Any], key: PrivateKey) -> dict[str, Any]:
    """Returns the response fields for a private key: PKCS #8 on request and for Ed25519, else OpenSSL's older
    form.
    """
    asks_for_pkcs8 = fields.text(data, "private_key_format", "") == "pkcs8"
    is_pkcs8 = asks_for_pkcs8 or isinstance(key, ed25519.Ed25519PrivateKey)
    encoding = Encoding.DER if fields.text(data, "format", "") == "der" else Encoding.PEM
    form = PrivateFormat.PKCS8 if is_pkcs8 else PrivateFormat.TraditionalOpenSSL
    raw = key.private_bytes(encoding, form, NoEncryption())
    text = base64.b64encode(raw).decode() if encoding is Encoding.DER else raw.decode().strip()
    return {"private_key": text, "private_key_type": kind_of(key.public_key()).type}
