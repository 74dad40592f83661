"""Handlers that issue leaf certificates: `issue` generates the key, `sign` and `sign-verbatim` take a CSR.

issue/ROLE              issuer/REF/issue/ROLE
sign/ROLE               issuer/REF/sign/ROLE
sign-verbatim[/ROLE]    issuer/REF/sign-verbatim[/ROLE]
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import (
    JSON,
    NO_DATA,
    CallerIdentity,
    SecretLease,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import unused
from aspenfs.features.secrets.core.pki import (
    certificates,
    constraints,
    keys,
    output_formats,
    role_checks,
    roles,
    sans,
)
from aspenfs.features.secrets.core.pki.authority import PkiAuthority, expiry_s, key_identifier
from aspenfs.features.secrets.core.pki.certificates import CertificateSigner
from aspenfs.features.secrets.core.pki.keys import KeyKind, PrivateKey
from aspenfs.features.secrets.core.pki.lifetime import (
    IssuerLifetime,
    LifetimeLimits,
    Validity,
    moment_s,
    rfc3339,
    validity,
)
from aspenfs.features.secrets.core.pki.mount import PkiMount, Rows, certificate_rows, serial_text
from aspenfs.features.secrets.core.pki.roles import PkiRole
from aspenfs.features.secrets.core.pki.sans import CertificateNames
from aspenfs.features.secrets.core.pki.state import Issuer
from aspenfs.state_machine.clocks.cluster_time import FUTURE_S

# `sign-verbatim` signs under this role, with the VERBATIM_FIELDS of the request.
_VERBATIM: Final = PkiRole(key_type="any", server_flag=False, client_flag=False)


class IssuanceContext(NamedTuple):
    """The role, the issuer and the mount's state that were resolved for one request; `place` for short."""

    role: PkiRole
    authority: PkiAuthority
    issuer: Issuer
    caller: CallerIdentity

    @property
    def holder(self) -> str:
        """The marks of the requester, which are stored with the certificate."""
        return self.caller.lineage

    def signer(self) -> CertificateSigner:
        issuer = self.issuer
        return CertificateSigner(
            self.authority.certificate(issuer).subject,
            self.authority.private_key(issuer),
            self.authority.extensions(issuer),
            self.role.signature_bits,
            self.role.use_pss,
        )


async def _resolve_context(
    mount: PkiMount, where: Sequence[str], caller: CallerIdentity, data: JSON = NO_DATA
) -> IssuanceContext:
    """Finds the role and the issuer for the path parameters `where`: (role) or (issuer, role).

    The path's issuer wins over the role's. Raises InvalidArgument if `data` names another.
    """
    role = await mount.role(where[-1])
    authority = await mount.authority()
    if role is None:
        raise errors.InvalidArgument(f"unknown role: {where[-1]}")
    issuer = authority.signing(where[0] if len(where) > 1 else role.issuer_ref)
    wanted = fields.text(data, "issuer_ref", "")
    if wanted not in ("", "default") and authority.signing(wanted).id != issuer.id:
        raise errors.InvalidArgument(
            "issuer_ref: the role uses another issuer; change the role, or use the path issuer/REF/…"
        )
    return IssuanceContext(role, authority, issuer, caller)


async def issue(mount: PkiMount, request: SecretsRequest, *where: str) -> SecretsResponse:
    """Handles `issue/ROLE`: generates a key, and returns it with a certificate for the requested names."""
    place = await _resolve_context(mount, where, request.caller, request.data)
    data = request.data
    output_formats.chosen_format(data)  # an unknown format is refused before anything is signed
    names = sans.from_request(data)
    role_checks.check(place.role, names, request.caller)
    lasting = _validity(mount, data, place)
    key = await mount.make_key(_kind(place.role, data))
    subject = _subject(place.role, names)
    extensions = [*certificates.leaf_extensions(place.role), *certificates.alternative_names(names, subject)]
    certificate = await _sign_and_store(mount, place, subject, key.public_key(), lasting, extensions)
    warnings = lasting.warnings
    role = place.role
    if role.key_type != "any":
        reason = "the role determines the key type and size"
        warnings += unused(data, "key_type key_bits", reason, key_type=role.key_type, key_bits=role.key_bits)
    return _answer(mount, data, place, certificate, warnings, key)


async def sign(mount: PkiMount, request: SecretsRequest, *where: str) -> SecretsResponse:
    """Handles `sign/ROLE`: certifies the key of a CSR, for names that the role allows."""
    place = await _resolve_context(mount, where, request.caller, request.data)
    role = place.role
    data = request.data
    output_formats.chosen_format(data)  # an unknown format is refused before anything is signed
    csr = pem.request(fields.text(data, "csr"))
    role_checks.check_key(role, keys.kind_of(csr.public_key()))
    names = _names_for(role, data, csr)
    role_checks.check(role, names, request.caller)
    lasting = _validity(mount, data, place)
    subject = _subject(role, names)
    extensions = [*certificates.leaf_extensions(role), *certificates.alternative_names(names, subject)]
    certificate = await _sign_and_store(mount, place, subject, csr.public_key(), lasting, extensions)
    warnings = [*lasting.warnings, *_ignored_field_warnings(role, data, csr)]
    return _answer(mount, data, place, certificate, warnings)


async def sign_verbatim(mount: PkiMount, request: SecretsRequest, *where: str) -> SecretsResponse:
    """Handles `sign-verbatim[/ROLE]`. `where` holds the role's name, or is empty."""
    return await _sign_verbatim(mount, request, "", where)


async def sign_verbatim_by(mount: PkiMount, request: SecretsRequest, *where: str) -> SecretsResponse:
    """Handles `issuer/REF/sign-verbatim[/ROLE]`. `where` holds the issuer and, optionally, the
    role's name.
    """
    return await _sign_verbatim(mount, request, where[0], where[1:])


async def _sign_verbatim(
    mount: PkiMount, request: SecretsRequest, reference: str, names: Sequence[str]
) -> SecretsResponse:
    """Signs a CSR with its own subject and extensions, except for those that only the issuer may set.

    `reference` is the issuer in the path, or "". `names` holds the name of the role in the path, or is empty.
    A role contributes only its lifetime, its issuer, and its settings for storage and leases.
    """
    data = request.data
    output_formats.chosen_format(data)  # an unknown format is refused before anything is signed
    role = await mount.role(names[0]) if names else None
    authority = await mount.authority()
    if role is None and names:
        raise errors.InvalidArgument(f"unknown role: {names[0]}")
    wanted = roles.read({name: data[name] for name in VERBATIM_FIELDS if name in data}, _VERBATIM)
    effective = _with_role_settings(wanted, role) if role is not None else wanted
    place = IssuanceContext(
        effective, authority, authority.signing(reference or effective.issuer_ref), request.caller
    )
    csr = pem.request(fields.text(data, "csr"))
    role_checks.check_key(effective, keys.kind_of(csr.public_key()))
    lasting = _validity(mount, data, place)
    extensions = certificates.merge_extensions(
        certificates.requested_extensions(csr), certificates.leaf_extensions(effective)
    )
    certificate = await _sign_and_store(mount, place, csr.subject, csr.public_key(), lasting, extensions)
    warnings = [
        *lasting.warnings,
        *unused(data, sans.NAME_FIELDS, "sign-verbatim takes the names of the CSR"),
    ]
    requested = {extension.oid for extension in csr.extensions}
    if x509.KeyUsage.oid in requested:
        warnings += unused(data, "key_usage", "the CSR has its own")
    if x509.ExtendedKeyUsage.oid in requested:
        warnings += unused(data, "ext_key_usage ext_key_usage_oids", "the CSR has its own")
    return _answer(mount, data, place, certificate, warnings)


VERBATIM_FIELDS: Final = (
    "key_usage",
    "ext_key_usage",
    "ext_key_usage_oids",
    "signature_bits",
    "use_pss",
    "basic_constraints_valid_for_non_ca",
)


def _with_role_settings(wanted: PkiRole, role: PkiRole) -> PkiRole:
    return replace(
        wanted,
        ttl=role.ttl,
        max_ttl=role.max_ttl,
        not_after=role.not_after,
        not_before_duration=role.not_before_duration,
        no_store=role.no_store,
        generate_lease=role.generate_lease,
        issuer_ref=role.issuer_ref,
    )


# --- renewing ---


class Reissue(NamedTuple):
    """The successor of a certificate, checked against its role and its issuer but not signed yet."""

    place: IssuanceContext
    issuer: x509.Certificate
    subject: x509.Name
    public_key: CertificatePublicKeyTypes
    lasting: Validity
    extensions: list[x509.Extension[Any]]

    async def sign(self, mount: PkiMount) -> tuple[SecretsResponse, Rows]:
        """Returns a response like that of `sign/ROLE`, and the rows that the caller has to commit."""
        # The caller commits the certificate's rows together with its own.
        unstored = self.place._replace(role=replace(self.place.role, no_store=True))
        signed = await _sign_and_store(
            mount, unstored, self.subject, self.public_key, self.lasting, self.extensions
        )
        rows = {} if self.place.role.no_store else certificate_rows(signed, self.place.holder)
        return _answer(mount, {}, self.place, signed, ()), rows


async def reissue(
    mount: PkiMount, owner: CallerIdentity, role_name: str, data: Mapping[str, Any], former: x509.Certificate
) -> Reissue:
    """Repeats the request `data` of `issue` or `sign` for the key of `former`, under the role as it is now.

    Raises InvalidArgument if role or issuer refuse it, or if no successor can outlast `former`.
    """
    place = await _resolve_context(mount, [role_name], owner)
    role = place.role
    issuer = place.authority.certificate(place.issuer)
    role_checks.check_key(role, keys.kind_of(former.public_key()))
    names = _names_for(role, data, pem.request(data["csr"])) if "csr" in data else sans.from_request(data)
    role_checks.check(role, names, owner)
    starts_in_future = former.not_valid_before_utc.timestamp() > mount.now_s() + FUTURE_S
    former_end_s = 0 if starts_in_future else expiry_s(former)  # any successor is better than such a one
    if expiry_s(issuer) <= max(former_end_s, mount.now_s()):
        raise errors.InvalidArgument(f"its issuer expires at {rfc3339(expiry_s(issuer))}")
    if role.not_after and moment_s(role.not_after, "not_after") <= former_end_s:
        raise errors.InvalidArgument(f"its role has not_after={role.not_after}")
    subject = _subject(role, names)
    alternatives = certificates.alternative_names(names, subject)
    for extension in alternatives:
        constraints.check(extension.value, place.authority.constraints(place.issuer))
    extensions = [*certificates.leaf_extensions(role), *alternatives]
    return Reissue(place, issuer, subject, former.public_key(), _validity(mount, data, place), extensions)


# --- parsing requests ---


def _names_for(
    role: PkiRole, data: Mapping[str, Any], csr: x509.CertificateSigningRequest
) -> CertificateNames:
    """Returns the names for a certificate, from the CSR or from the request, as the role says."""
    subject = sans.in_subject(csr)
    common = subject.common_name if role.use_csr_common_name else ""
    common = common or fields.text(data, "common_name", "").strip()
    if role.use_csr_sans:
        exclude = fields.boolean(data, "exclude_cn_from_sans")
        names = sans.with_common_name(sans.in_csr(csr), common, exclude=exclude)
    else:
        names = sans.from_request(data, common_name=common)
    return sans.with_subject(
        names,
        serial_number=fields.text(data, "serial_number", "") or subject.serial_number,
        user_ids=tuple(fields.texts(data, "user_ids")) or subject.user_ids,
    )


def _kind(role: PkiRole, data: Mapping[str, Any]) -> KeyKind:
    """Returns the kind of key to generate: the role's, or the request's if the role allows any."""
    if role.key_type != "any":
        return KeyKind(role.key_type, role.key_bits)
    key_type = fields.text(data, "key_type", "")
    if key_type in ("", "any"):
        raise errors.InvalidArgument(
            'role key type "any" not allowed for issuing certificates, only signing: give a key_type'
        )
    return keys.kind(key_type, fields.integer(data, "key_bits"))


def _subject(role: PkiRole, names: CertificateNames) -> x509.Name:
    return certificates.subject(names, {field: getattr(role, field) for field in certificates.SUBJECT_FIELDS})


def _validity(mount: PkiMount, data: Mapping[str, Any], place: IssuanceContext) -> Validity:
    role = place.role
    tuned = mount.tuned()
    limits = LifetimeLimits(
        default_s=role.ttl or tuned.default_s,
        max_s=role.max_ttl or tuned.max_s,
        until=role.not_after,
        back_s=role.not_before_duration,
        bound_s=tuned.bound_s,
        is_roles_default=bool(role.ttl),
    )
    end_s = expiry_s(place.authority.certificate(place.issuer))
    issuer = IssuerLifetime(end_s, place.issuer.leaf_not_after_behavior)
    return validity(mount.now_s(), data, limits, issuer)


def _ignored_field_warnings(
    role: PkiRole, data: Mapping[str, Any], csr: x509.CertificateSigningRequest
) -> list[str]:
    warnings = []
    if role.use_csr_common_name and sans.in_subject(csr).common_name:
        warnings += unused(data, "common_name", "the role has use_csr_common_name")
    if role.use_csr_sans:
        warnings += unused(data, "alt_names ip_sans uri_sans other_sans", "the role has use_csr_sans")
    if any(extension.oid == x509.BasicConstraints.oid for extension in csr.extensions):
        warnings.append("the Basic Constraints of the CSR were ignored")
    return warnings


# --- signing and answering ---


async def _sign_and_store(
    mount: PkiMount,
    place: IssuanceContext,
    subject: x509.Name,
    public_key: CertificatePublicKeyTypes,
    lasting: Validity,
    extensions: Iterable[x509.Extension[Any]],
) -> x509.Certificate:
    """Checks the name constraints, signs the certificate, and stores it unless the role has `no_store`."""
    all_extensions = list(extensions)
    alternatives = next(
        (added.value for added in all_extensions if added.oid == x509.SubjectAlternativeName.oid), None
    )
    constraints.check(alternatives, place.authority.constraints(place.issuer))
    signer = place.signer()

    def sign(serial: int) -> x509.Certificate:
        return certificates.sign(signer, subject, public_key, serial, lasting, all_extensions)

    return await mount.signed(signer.key, sign, store=not place.role.no_store, holder=place.holder)


def _answer(
    mount: PkiMount,
    data: Mapping[str, Any],
    place: IssuanceContext,
    certificate: x509.Certificate,
    warnings: Sequence[str],
    key: PrivateKey | None = None,
) -> SecretsResponse:
    """Returns the response for a signed certificate, with its chain, and with `key` if that was generated."""
    authority = place.authority
    expiration = expiry_s(certificate)
    chain = authority.chain(place.issuer)
    shown = output_formats.certificate(
        data, certificate.public_bytes(Encoding.DER), [issuer.der for issuer in chain], key
    )
    if fields.boolean(data, "remove_roots_from_chain"):
        is_root = [
            authority.certificate(link).issuer == authority.certificate(link).subject for link in chain
        ]
        shown["ca_chain"] = [text for text, root in zip(shown["ca_chain"], is_root, strict=True) if not root]
    serial = serial_text(certificate.serial_number)
    shown |= {
        "serial_number": serial,
        "authority_key_id": key_identifier(authority.certificate(place.issuer)).hex(":"),
        "not_before": int(certificate.not_valid_before_utc.timestamp()),
        "expiration": expiration,
    }
    warnings = [*warnings, *output_formats.unused_key_format(data, key)]
    if place.role.not_after:
        warnings += unused(data, "not_after", "the role has its own")
    lease = None
    if place.role.generate_lease:
        remaining_s = expiration - mount.now_s()
        lease = SecretLease(duration_s=remaining_s, revoke="revoke", data={"serial_number": serial})
    return SecretsResponse(data=shown, warnings=warnings, lease=lease)
