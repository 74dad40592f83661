"""Handlers that sign CA certificates: an intermediate from its CSR, or the self-issued certificate of another
root.

root/sign-intermediate    issuer/REF/sign-intermediate
root/sign-self-issued     issuer/REF/sign-self-issued
"""

from collections.abc import Mapping
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.pki import (
    certificates,
    constraints,
    keys,
    lifetime,
    output_formats,
    role_checks,
    sans,
)
from aspenfs.features.secrets.core.pki.authority import DEFAULT, PkiAuthority, expiry_s
from aspenfs.features.secrets.core.pki.certificates import CertificateSigner
from aspenfs.features.secrets.core.pki.handlers import generate
from aspenfs.features.secrets.core.pki.lifetime import LifetimeLimits, Validity, validity
from aspenfs.features.secrets.core.pki.mount import PkiMount, authority_marks, serial_text
from aspenfs.features.secrets.core.pki.roles import PkiRole
from aspenfs.features.secrets.core.pki.sans import CertificateNames
from aspenfs.features.secrets.core.pki.state import Issuer

_ANY_KEY: Final = PkiRole(key_type="any")


async def sign_intermediate(
    mount: PkiMount, request: SecretsRequest, reference: str = DEFAULT
) -> SecretsResponse:
    data = request.data
    output_formats.chosen_format(data)  # an unknown format is refused before anything is signed
    keys.check_signature_bits(fields.integer(data, "signature_bits"))
    authority = await mount.authority()
    issuer = authority.signing(reference)
    csr = pem.request(fields.text(data, "csr"))
    role_checks.check_key(_ANY_KEY, keys.kind_of(csr.public_key()))
    length = _path_length(generate.path_length(data), authority.certificate(issuer))
    extensions = generate.issuer_extensions(data, length)
    key_id = _subject_key_id(data)
    warnings = unused(data, "issuer_name", "no issuer is added to this mount")
    warnings += [*output_formats.unused_key_format(data, None), *generate.path_warning(length)]
    if fields.boolean(data, "use_csr_values"):
        warnings += unused(
            data, " ".join((sans.NAME_FIELDS, *certificates.SUBJECT_FIELDS)), "use_csr_values is set"
        )
        subject = csr.subject
        extensions = certificates.merge_extensions(extensions, certificates.requested_extensions(csr))
    else:
        names = _names(data, csr)
        subject = generate.subject(data, names)
        extensions += certificates.alternative_names(names, subject)
    alternatives = next(
        (added.value for added in extensions if added.oid == x509.SubjectAlternativeName.oid), None
    )
    constraints.check(alternatives, authority.constraints(issuer))
    lasting = _validity(mount, data, authority, issuer)
    signer = CertificateSigner(
        authority.certificate(issuer).subject,
        authority.private_key(issuer),
        authority.extensions(issuer),
        fields.integer(data, "signature_bits"),
        fields.boolean(data, "use_pss"),
    )
    certificate = await mount.signed(
        signer.key,
        lambda serial: certificates.sign(
            signer, subject, csr.public_key(), serial, lasting, extensions, key_id
        ),
        holder=_requester(request),
    )
    chain = [link.der for link in authority.chain(issuer)]
    der = certificate.public_bytes(Encoding.DER)
    answer = output_formats.certificate(data, der, chain)
    answer["ca_chain"] = [output_formats.text_of(data, "CERTIFICATE", encoded) for encoded in (der, *chain)]
    answer |= {
        "serial_number": serial_text(certificate.serial_number),
        "expiration": lasting.not_after_s,
    }
    return SecretsResponse(data=answer, warnings=lasting.warnings + warnings)


def _requester(request: SecretsRequest) -> str:
    return "\n".join(authority_marks(request.caller.lineage.splitlines()))


def _subject_key_id(data: Mapping[str, Any]) -> bytes:
    """Parses the field `skid`. A cross-signed certificate needs the key identifier of the key's first
    certificate.
    """
    try:
        return bytes.fromhex(fields.text(data, "skid", "").replace(":", "").replace("-", ""))
    except ValueError:
        raise errors.InvalidArgument("skid: must be hexadecimal, such as 3f:0a:92") from None


def _path_length(asked: int | None, issuer: x509.Certificate) -> int | None:
    """Returns the requested path length, capped below the issuer's own. Raises InvalidArgument if the
    issuer's is 0.
    """
    issuer_length = issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length
    if issuer_length is None:
        return asked
    if issuer_length == 0:
        raise errors.InvalidArgument(
            "signing certificate has a max path length of zero, and cannot issue further CA certificates"
        )
    return issuer_length - 1 if asked is None else min(asked, issuer_length - 1)


def _names(data: Mapping[str, Any], csr: x509.CertificateSigningRequest) -> CertificateNames:
    """Returns the names from the request's fields, falling back to the common name and the SANs of
    the CSR.
    """
    common = fields.text(data, "common_name", "").strip() or sans.in_subject(csr).common_name
    names = sans.from_request(data, common_name=common)
    if any(data.get(field) for field in ("alt_names", "ip_sans", "uri_sans", "other_sans")):
        return names
    exclude = fields.boolean(data, "exclude_cn_from_sans")
    return sans.with_subject(
        sans.with_common_name(sans.in_csr(csr), common, exclude=exclude),
        serial_number=names.serial_number,
        user_ids=names.user_ids,
    )


def _validity(mount: PkiMount, data: Mapping[str, Any], authority: PkiAuthority, issuer: Issuer) -> Validity:
    """Returns an intermediate's validity period: cut to the issuer's, with a warning, unless the issuer
    permits more.
    """
    behavior = issuer.leaf_not_after_behavior
    if not fields.boolean(data, "enforce_leaf_not_after_behavior") and behavior == "err":
        behavior = "truncate"
    until = lifetime.IssuerLifetime(expiry_s(authority.certificate(issuer)), behavior)
    back_s = fields.duration_s(data, "not_before_duration", 30)
    lasting = validity(mount.now_s(), data, LifetimeLimits.of_issuer(mount.tuned(), back_s), until)
    is_shortened = lasting.not_after_s == until.not_after_s and bool(data.get("ttl") or data.get("not_after"))
    if is_shortened:
        lasting.warnings.append(
            f"the certificate expires with that of its issuer, at {lifetime.rfc3339(until.not_after_s)}"
        )
    return lasting


async def sign_self_issued(
    mount: PkiMount, request: SecretsRequest, reference: str = DEFAULT
) -> SecretsResponse:
    """Cross-signs another CA's root as an intermediate of this issuer, keeping its name, key and
    extensions.
    """
    data = request.data
    authority = await mount.authority()
    issuer = authority.signing(reference)
    submitted = pem.certificates(fields.text(data, "certificate"), "certificate")
    if len(submitted) != 1:
        raise errors.InvalidArgument(f"{len(submitted)} certificates found in PEM file, expected 1")
    root = submitted[0]
    if not pem.is_issuer(root):
        raise errors.InvalidArgument("given certificate is not a CA certificate")
    if root.issuer != root.subject:
        raise errors.InvalidArgument("given certificate is not self-issued")
    signing = authority.certificate(issuer)
    _check_algorithms(data, root, signing)
    start_s = int(root.not_valid_before_utc.timestamp())
    end_s = expiry_s(root)
    now_s = mount.now_s()
    bound_s = mount.tuned().bound_s
    warnings = []
    if bound_s and end_s > now_s + bound_s:
        warnings.append(lifetime.shortened_warning(end_s - now_s, bound_s))
        end_s = now_s + bound_s
    if issuer.leaf_not_after_behavior != "permit":
        end_s = min(end_s, expiry_s(signing))
    signer = CertificateSigner(signing.subject, authority.private_key(issuer), authority.extensions(issuer))
    given_length = root.extensions.get_extension_for_class(x509.BasicConstraints).value.path_length
    constraints = x509.BasicConstraints(ca=True, path_length=_path_length(given_length, signing))
    extensions = [original for original in root.extensions if original.oid not in _REPLACED]
    extensions.append(certificates.extension(constraints, critical=True))
    lasting = Validity(start_s, end_s, [])
    certificate = await mount.signed(
        signer.key,
        lambda serial: certificates.sign(
            signer, root.subject, root.public_key(), serial, lasting, extensions
        ),
        holder=_requester(request),
    )
    signed_pem, issuer_pem = [
        pem.certificate_pem(der) for der in (certificate.public_bytes(Encoding.DER), issuer.der)
    ]
    return SecretsResponse(data={"certificate": signed_pem, "issuing_ca": issuer_pem}, warnings=warnings)


# The extensions of a root that its cross-signed certificate does not take over.
_REPLACED: Final = frozenset(
    (
        x509.BasicConstraints.oid,
        x509.AuthorityKeyIdentifier.oid,
        x509.SubjectKeyIdentifier.oid,
        x509.AuthorityInformationAccess.oid,
        x509.CRLDistributionPoints.oid,
        x509.FreshestCRL.oid,
    )
)


def _check_algorithms(data: Mapping[str, Any], given: x509.Certificate, own: x509.Certificate) -> None:
    if fields.boolean(data, "require_matching_certificate_algorithms"):
        own_type, given_type = [keys.kind_of(certificate.public_key()).type for certificate in (own, given)]
        if own_type != given_type:
            raise errors.InvalidArgument(
                f"the issuer has a key of type {own_type}, "
                f"but the given certificate has one of type {given_type}, "
                "and require_matching_certificate_algorithms is set"
            )
