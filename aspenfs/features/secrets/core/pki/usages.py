"""Parses key usages, extended key usages and certificate policies from the names that Vault uses.

The names are those of Go's `x509` package, and are case-insensitive.
"""

import functools
import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, ObjectIdentifier

from aspenfs import errors
from aspenfs.features.access.core import fields

_KEY_USAGES: Final = {
    "digitalsignature": "digital_signature",
    "contentcommitment": "content_commitment",
    "keyencipherment": "key_encipherment",
    "dataencipherment": "data_encipherment",
    "keyagreement": "key_agreement",
    "certsign": "key_cert_sign",
    "crlsign": "crl_sign",
    "encipheronly": "encipher_only",
    "decipheronly": "decipher_only",
}
_EXTENDED: Final = {
    "any": ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE,
    "serverauth": ExtendedKeyUsageOID.SERVER_AUTH,
    "clientauth": ExtendedKeyUsageOID.CLIENT_AUTH,
    "codesigning": ExtendedKeyUsageOID.CODE_SIGNING,
    "emailprotection": ExtendedKeyUsageOID.EMAIL_PROTECTION,
    "ipsecendsystem": ObjectIdentifier("1.3.6.1.5.5.7.3.5"),
    "ipsectunnel": ObjectIdentifier("1.3.6.1.5.5.7.3.6"),
    "ipsecuser": ObjectIdentifier("1.3.6.1.5.5.7.3.7"),
    "timestamping": ExtendedKeyUsageOID.TIME_STAMPING,
    "ocspsigning": ExtendedKeyUsageOID.OCSP_SIGNING,
    "microsoftservergatedcrypto": ObjectIdentifier("1.3.6.1.4.1.311.10.3.3"),
    "netscapeservergatedcrypto": ObjectIdentifier("2.16.840.1.113730.4.1"),
}


def key_usage(names: Sequence[str], *, issuer: bool = False) -> x509.KeyUsage | None:
    """Builds the KeyUsage extension, or returns None if it would be empty. `issuer` adds CertSign and
    CRLSign.
    """
    chosen = {_word(name, "key_usage", "keyusage", _KEY_USAGES) for name in names}
    if issuer:
        chosen |= {"key_cert_sign", "crl_sign"}
    if not chosen:
        return None
    try:
        return x509.KeyUsage(**{usage: usage in chosen for usage in _KEY_USAGES.values()})
    except ValueError as error:
        raise errors.InvalidArgument(f"key_usage: {error}") from None


def extended(names: Sequence[str], oids: Sequence[str]) -> tuple[ObjectIdentifier, ...]:
    chosen = [_word(name, "ext_key_usage", "extkeyusage", _EXTENDED) for name in names]
    return tuple(dict.fromkeys([*chosen, *(oid(text, "ext_key_usage_oids") for text in oids)]))


def _word[T](name: str, field: str, prefix: str, words: Mapping[str, T]) -> T:
    meaning = words.get(name.strip().lower().removeprefix(prefix))
    if meaning is None:
        raise errors.InvalidArgument(
            f"{field}: unknown usage {name!r:.60}; valid values are {', '.join(words)}"
        )
    return meaning


@functools.lru_cache(maxsize=256)
def oid(text: str, field: str) -> ObjectIdentifier:
    try:
        return ObjectIdentifier(text.strip())
    except ValueError:
        raise errors.InvalidArgument(f"{field}: {text!r:.60} could not be parsed as a valid oid") from None


# --- policies ---


def policy_texts(data: Mapping[str, Any], name: str) -> Sequence[str]:
    """Parses a field of certificate policies into one string each: an OID, or JSON with `oid`, `notice` and
    `cps`.

    The field may be a list of these, a string of comma-separated OIDs, or a string with a JSON list.
    """
    value = data[name]
    if isinstance(value, str) and value.lstrip().startswith("["):
        try:
            value = json.loads(value)
        except ValueError, RecursionError:
            raise errors.InvalidArgument(f"{name}: must be a JSON list") from None
    if isinstance(value, list):
        value = [json.dumps(item) if isinstance(item, dict) else item for item in value]
    return fields.texts({name: value}, name)


def policies(texts: Sequence[str]) -> x509.CertificatePolicies | None:
    parsed = [_policy(text) for text in texts]
    return x509.CertificatePolicies(parsed) if parsed else None


def _policy(text: str) -> x509.PolicyInformation:
    name = "policy_identifiers"
    if not text.startswith("{"):
        return x509.PolicyInformation(oid(text, name), None)
    try:
        entry = json.loads(text)
    except ValueError, RecursionError:
        raise errors.InvalidArgument(f"{name}: {text!r:.60} is neither an OID nor JSON") from None
    qualifiers: list[str | x509.UserNotice] = []
    if notice := fields.text(entry, "notice", ""):
        qualifiers.append(x509.UserNotice(None, notice))
    if practices := fields.text(entry, "cps", ""):
        qualifiers.append(practices)
    return x509.PolicyInformation(oid(fields.text(entry, "oid"), name), qualifiers or None)
