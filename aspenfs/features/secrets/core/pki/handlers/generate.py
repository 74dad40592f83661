"""Handlers that generate self-signed roots, and CSRs for intermediates. The private key is stored in the
mount.

root/generate/{internal,exported,existing}          issuers/generate/root/...          root/rotate/...
intermediate/generate/{internal,exported,existing}  issuers/generate/intermediate/...  intermediate/cross-sign
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.pki import (
    authority,
    certificates,
    constraints,
    keys,
    output_formats,
    sans,
    state,
    usages,
)
from aspenfs.features.secrets.core.pki.authority import PkiAuthority
from aspenfs.features.secrets.core.pki.certificates import CertificateSigner, Extensions, extension
from aspenfs.features.secrets.core.pki.handlers.issuers import checked_name
from aspenfs.features.secrets.core.pki.keys import PrivateKey
from aspenfs.features.secrets.core.pki.lifetime import LifetimeLimits, rfc3339, validity
from aspenfs.features.secrets.core.pki.mount import PkiMount, certificate_rows, serial_text
from aspenfs.features.secrets.core.pki.state import Issuer, PkiKey, PkiState

NO_URLS: Final = "config/urls is empty: certificates of this issuer will have no CRL or OCSP URLs"


class _IssuerKey(NamedTuple):
    key: PkiKey
    private: PrivateKey
    exported: PrivateKey | None  # for the answer
    warnings: list[str]


async def _key(mount: PkiMount, data: Mapping[str, Any], exported: str) -> _IssuerKey:
    """Generates a key for a new issuer or, if `exported` is "existing", looks up the one named by
    `key_ref`.
    """
    output_formats.chosen_format(data)  # an unknown format is refused before a key is generated
    keys.check_signature_bits(fields.integer(data, "signature_bits"))
    if exported == "existing":
        present = await mount.authority()
        try:
            key = present.key(fields.text(data, "key_ref", authority.DEFAULT))
        except errors.NotFound as error:
            raise errors.InvalidArgument(f"key_ref: {error}") from None
        warnings = unused(data, "key_type key_bits key_name", "the key exists", key_type=key.type)
        return _IssuerKey(
            key, present.private_key_of(key), None, warnings + output_formats.unused_key_format(data, None)
        )
    if exported not in ("internal", "exported"):
        raise errors.InvalidArgument(
            f"unknown type {exported} in the path: it must be internal, exported or existing"
        )
    wanted = keys.kind(fields.text(data, "key_type", "rsa"), fields.integer(data, "key_bits"))
    if wanted.type == "any":
        raise errors.InvalidArgument("unknown key type any; must be rsa, ec or ed25519")
    name = checked_name(data, "key")
    private = await mount.make_key(wanted)
    shown = private if exported == "exported" else None
    warnings = unused(data, "key_ref", f"the path has {exported}, not existing", key_ref=authority.DEFAULT)
    warnings += output_formats.unused_key_format(data, shown)
    return _IssuerKey(state.new_key(private, mount.new_id(), name), private, shown, warnings)


def subject(data: Mapping[str, Any], names: sans.CertificateNames) -> x509.Name:
    return certificates.subject(
        names, {field: fields.texts(data, field) for field in certificates.SUBJECT_FIELDS}
    )


def issuer_extensions(data: Mapping[str, Any], path_length: int | None) -> Extensions:
    """Returns the extensions of a CA certificate: basic constraints, key usages and name constraints."""
    usage = usages.key_usage(fields.texts(data, "key_usage"), issuer=True)
    assert usage is not None
    extensions = [
        extension(x509.BasicConstraints(ca=True, path_length=path_length), critical=True),
        extension(usage, critical=True),
    ]
    chosen = usages.extended(fields.texts(data, "ext_key_usage"), fields.texts(data, "ext_key_usage_oids"))
    if chosen:
        extensions.append(extension(x509.ExtendedKeyUsage(chosen)))
    if (limits := constraints.from_request(data)) is not None:
        extensions.append(extension(limits, critical=True))
    return extensions


def path_length(data: Mapping[str, Any]) -> int | None:
    """Parses `max_path_length`, the number of CAs allowed below this one. Returns None for no limit (Vault's
    -1).
    """
    length = fields.integer(data, "max_path_length", -1)
    if length > 255:
        raise errors.InvalidArgument(f"max_path_length: must be -1 or between 0 and 255, not {length}")
    return length if length >= 0 else None


# --- roots ---


async def generate_root(mount: PkiMount, request: SecretsRequest, exported: str) -> SecretsResponse:
    return await _generate_root(mount, request.data, exported, checked_name(request.data, "issuer"))


async def rotate_root(mount: PkiMount, request: SecretsRequest, exported: str) -> SecretsResponse:
    """Generates another root, by default named `next` if that name is free. `root/replace` makes it the
    default.
    """
    name = checked_name(request.data, "issuer")
    used_names = {issuer.name for issuer in (await mount.authority()).state.issuers.values()}
    return await _generate_root(
        mount, request.data, exported, name or ("next" if "next" not in used_names else "")
    )


async def _generate_root(
    mount: PkiMount, data: Mapping[str, Any], exported: str, name: str
) -> SecretsResponse:
    names = sans.from_request(data)
    own_name = subject(data, names)
    length = path_length(data)
    ca_extensions = issuer_extensions(data, length)
    lasting = validity(mount.now_s(), data, LifetimeLimits.of_issuer(mount.tuned(), _back_s(data)), None)
    ca_key = await _key(mount, data, exported)
    issuer_id = mount.new_id()
    # With its own CRL's address, a root satisfies verifiers that fetch a CRL for each link of a chain.
    urls = (await mount.authority()).urls(Issuer(id=issuer_id, der=b""))
    identifier = x509.SubjectKeyIdentifier.from_public_key(ca_key.private.public_key()).digest
    signer = CertificateSigner(
        own_name,
        ca_key.private,
        [
            extension(x509.AuthorityKeyIdentifier(identifier, None, None)),
            *authority.url_extensions(urls),
        ],
        fields.integer(data, "signature_bits"),
        fields.boolean(data, "use_pss"),
    )
    extensions = [*ca_extensions, *certificates.alternative_names(names, own_name)]
    certificate = certificates.sign(
        signer, own_name, ca_key.private.public_key(), mount.new_serial(), lasting, extensions
    )
    der = certificate.public_bytes(Encoding.DER)
    issuer = Issuer(id=issuer_id, name=name, key_id=ca_key.key.id, der=der)

    def decide(present: PkiAuthority) -> tuple[PkiState, None]:
        return state.with_issuer(state.with_key(present.state, ca_key.key), issuer), None

    await mount.change(decide, certificate_rows(certificate))
    warnings = [*lasting.warnings, *([] if urls else [NO_URLS]), *path_warning(length), *ca_key.warnings]
    if not (data.get("ttl") or data.get("not_after")):
        warnings.append(f"no ttl was given: this issuer expires at {rfc3339(lasting.not_after_s)}")
    answer = output_formats.certificate(data, der, [der], ca_key.exported)
    answer.pop("ca_chain")
    answer |= {
        "serial_number": serial_text(certificate.serial_number),
        "expiration": lasting.not_after_s,
        "issuer_id": issuer.id,
        "issuer_name": issuer.name,
        "key_id": ca_key.key.id,
        "key_name": ca_key.key.name,
    }
    return SecretsResponse(data=answer, warnings=warnings)


def _back_s(data: Mapping[str, Any]) -> int:
    return fields.duration_s(data, "not_before_duration", 30)


def path_warning(length: int | None) -> list[str]:
    return ["max_path_length is 0: this issuer cannot issue intermediates"] if length == 0 else []


# --- requests ---


async def generate_intermediate(mount: PkiMount, request: SecretsRequest, exported: str) -> SecretsResponse:
    data = request.data
    names = sans.from_request(data)
    own_name = subject(data, names)
    extensions = certificates.alternative_names(names, own_name)
    if (usage := usages.key_usage(fields.texts(data, "key_usage"))) is not None:
        extensions.append(extension(usage, critical=True))
    warnings = unused(data, "ttl not_after not_before_duration", "the issuer decides the lifetime")
    if fields.boolean(data, "add_basic_constraints"):
        extensions.append(
            extension(x509.BasicConstraints(ca=True, path_length=path_length(data)), critical=True)
        )
    else:
        warnings += unused(data, "max_path_length", "add_basic_constraints is not set", max_path_length=-1)
    ca_key = await _key(mount, data, exported)
    algorithm = keys.signing_hash(ca_key.private, fields.integer(data, "signature_bits"))
    csr = x509.CertificateSigningRequestBuilder(own_name, extensions).sign(
        ca_key.private,
        algorithm,
        rsa_padding=keys.rsa_padding(ca_key.private, algorithm, fields.boolean(data, "use_pss")),
    )
    if exported != "existing":
        await mount.change(lambda present: (state.with_key(present.state, ca_key.key), None))
    answer = _csr_data(data, csr, ca_key.exported)
    answer |= {"key_id": ca_key.key.id, "key_name": ca_key.key.name}
    return SecretsResponse(data=answer, warnings=warnings + ca_key.warnings)


async def cross_sign(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    """Generates a CSR for an existing key, so that another CA can cross-sign it."""
    return await generate_intermediate(mount, request, "existing")


def _csr_data(
    data: Mapping[str, Any], csr: x509.CertificateSigningRequest, key: PrivateKey | None
) -> dict[str, Any]:
    shown = output_formats.private_key(data, key) if key is not None else {}
    der = csr.public_bytes(Encoding.DER)
    shown["csr"] = output_formats.text_of(data, "CERTIFICATE REQUEST", der)
    if output_formats.chosen_format(data) == "pem_bundle" and key is not None:
        shown["csr"] = f"{shown['private_key']}\n{shown['csr']}"
    return shown
