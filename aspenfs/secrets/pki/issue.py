"""Certificates for users: `issue` makes a key, `sign` and `sign-verbatim` take a CSR.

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
from aspenfs.secrets import fields
from aspenfs.secrets.pki import certificates, constraints, keys, outputs, pem, roles, rules, sans
from aspenfs.secrets.pki.authority import Authority, expiry_s
from aspenfs.secrets.pki.certificates import Signer
from aspenfs.secrets.pki.keys import KeyKind, PrivateKey
from aspenfs.secrets.pki.lifetime import Issuer as IssuerLifetime
from aspenfs.secrets.pki.lifetime import Limits, Validity, validity
from aspenfs.secrets.pki.mount import Mount, serial_text
from aspenfs.secrets.pki.roles import Role
from aspenfs.secrets.pki.sans import Names
from aspenfs.secrets.pki.state import Issuer
from aspenfs.secrets.request import Lease, Request, Response
from aspenfs.secrets.unused import unused

_VERBATIM: Final = Role(key_type="any", server_flag=False, client_flag=False)


class Place(NamedTuple):
    """Who issues by which role, as of one moment."""

    role: Role
    authority: Authority
    issuer: Issuer

    def signer(self) -> Signer:
        issuer = self.issuer
        return Signer(
            self.authority.certificate(issuer).subject,
            self.authority.private_key(issuer),
            self.authority.extensions(issuer),
            self.role.signature_bits,
            self.role.use_pss,
        )


async def _place(mount: Mount, where: Sequence[str]) -> Place:
    """`where`: the role, perhaps with a reference to an issuer before it, which counts then."""
    role, authority = await mount.role(where[-1]), await mount.authority()
    if role is None:
        raise errors.InvalidArgument(f"unknown role: {where[-1]}")
    return Place(role, authority, authority.signing(where[0] if len(where) > 1 else role.issuer_ref))


async def issue(mount: Mount, request: Request, *where: str) -> Response:
    place = await _place(mount, where)
    data = request.data
    outputs.chosen_format(data)
    names = sans.asked(data)
    rules.check(place.role, names, request.caller)
    lasting = _validity(mount, data, place)
    key = await mount.make_key(_kind(place.role, data))
    subject = _subject(place.role, names)
    extensions = [*certificates.leaf_extensions(place.role), *certificates.alternative_names(names, subject)]
    certificate = await _certified(mount, place, subject, key.public_key(), lasting, extensions)
    warnings = lasting.warnings
    if (role := place.role).key_type != "any":
        reason = "the role decides the key"
        warnings += unused(data, "key_type key_bits", reason, key_type=role.key_type, key_bits=role.key_bits)
    return _answer(mount, data, place, certificate, warnings, key)


async def sign(mount: Mount, request: Request, *where: str) -> Response:
    place = await _place(mount, where)
    role, data = place.role, request.data
    outputs.chosen_format(data)
    csr = pem.request(fields.text(data, "csr"))
    rules.check_key(role, keys.kind_of(csr.public_key()))
    names = _names_for(role, data, csr)
    rules.check(role, names, request.caller)
    lasting = _validity(mount, data, place)
    subject = _subject(role, names)
    extensions = [*certificates.leaf_extensions(role), *certificates.alternative_names(names, subject)]
    certificate = await _certified(mount, place, subject, csr.public_key(), lasting, extensions)
    warnings = [*lasting.warnings, *_ignored(role, data, csr)]
    return _answer(mount, data, place, certificate, warnings)


async def sign_verbatim(mount: Mount, request: Request, *where: str) -> Response:
    """`where`: a role's name or none."""
    return await _sign_verbatim(mount, request, "", where)


async def sign_verbatim_by(mount: Mount, request: Request, *where: str) -> Response:
    """`where`: the issuer, and a role's name or none."""
    return await _sign_verbatim(mount, request, where[0], where[1:])


async def _sign_verbatim(mount: Mount, request: Request, reference: str, names: Sequence[str]) -> Response:
    """What the CSR says, but for what is the issuer's business. Of a role only lifetime, issuer and storing
    count."""
    data = request.data
    outputs.chosen_format(data)
    role = await mount.role(names[0]) if names else None
    authority = await mount.authority()
    if role is None and names:
        raise errors.InvalidArgument(f"unknown role: {names[0]}")
    wanted = roles.read({name: data[name] for name in VERBATIM_FIELDS if name in data}, _VERBATIM)
    own = _like(wanted, role) if role is not None else wanted
    place = Place(own, authority, authority.signing(reference or own.issuer_ref))
    csr = pem.request(fields.text(data, "csr"))
    rules.check_key(own, keys.kind_of(csr.public_key()))
    lasting = _validity(mount, data, place)
    extensions = certificates.merged(
        certificates.requested_extensions(csr), certificates.leaf_extensions(own)
    )
    certificate = await _certified(mount, place, csr.subject, csr.public_key(), lasting, extensions)
    warnings = [
        *lasting.warnings,
        *unused(data, sans.NAME_FIELDS, "sign-verbatim takes the names of the CSR"),
    ]
    requested = {one.oid for one in csr.extensions}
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


def _like(wanted: Role, role: Role) -> Role:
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


# --- what is asked for ---


def _names_for(role: Role, data: Mapping[str, Any], csr: x509.CertificateSigningRequest) -> Names:
    subject = sans.in_subject(csr)
    common = subject.common_name if role.use_csr_common_name else ""
    common = common or fields.text(data, "common_name", "").strip()
    if role.use_csr_sans:
        exclude = fields.boolean(data, "exclude_cn_from_sans")
        names = sans.with_common_name(sans.in_csr(csr), common, exclude=exclude)
    else:
        names = sans.asked(data, common_name=common)
    return sans.with_subject(
        names,
        serial_number=fields.text(data, "serial_number", "") or subject.serial_number,
        user_ids=tuple(fields.texts(data, "user_ids")) or subject.user_ids,
    )


def _kind(role: Role, data: Mapping[str, Any]) -> KeyKind:
    if role.key_type != "any":
        return KeyKind(role.key_type, role.key_bits)
    key_type = fields.text(data, "key_type", "")
    if key_type in ("", "any"):
        raise errors.InvalidArgument(
            'role key type "any" not allowed for issuing certificates, only signing: give a key_type'
        )
    return keys.kind(key_type, fields.integer(data, "key_bits"))


def _subject(role: Role, names: Names) -> x509.Name:
    return certificates.subject(names, {field: getattr(role, field) for field in certificates.SUBJECT_FIELDS})


def _validity(mount: Mount, data: Mapping[str, Any], place: Place) -> Validity:
    role, tuned = place.role, mount.tuned()
    limits = Limits(
        role.ttl or tuned.default_s,
        role.max_ttl or tuned.max_s,
        role.not_after,
        role.not_before_duration,
        tuned.bound_s,
    )
    end_s = expiry_s(place.authority.certificate(place.issuer))
    issuer = IssuerLifetime(end_s, place.issuer.leaf_not_after_behavior)
    return validity(mount.now_s(), data, limits, issuer)


def _ignored(role: Role, data: Mapping[str, Any], csr: x509.CertificateSigningRequest) -> list[str]:
    found = []
    if role.use_csr_common_name and sans.in_subject(csr).common_name:
        found += unused(data, "common_name", "the role has use_csr_common_name")
    if role.use_csr_sans:
        found += unused(data, "alt_names ip_sans uri_sans other_sans", "the role has use_csr_sans")
    if any(extension.oid == x509.BasicConstraints.oid for extension in csr.extensions):
        found.append("the Basic Constraints of the CSR were ignored")
    return found


# --- signing and answering ---


async def _certified(
    mount: Mount,
    place: Place,
    subject: x509.Name,
    public_key: CertificatePublicKeyTypes,
    lasting: Validity,
    extensions: Iterable[x509.Extension[Any]],
) -> x509.Certificate:
    """Signed and, unless the role says `no_store`, stored."""
    found = list(extensions)
    alternatives = next((one.value for one in found if one.oid == x509.SubjectAlternativeName.oid), None)
    constraints.check(alternatives, place.authority.constraints(place.issuer))
    signer = place.signer()

    def sign(serial: int) -> x509.Certificate:
        return certificates.sign(signer, subject, public_key, serial, lasting, found)

    return await mount.signed(signer.key, sign, store=not place.role.no_store)


def _answer(
    mount: Mount,
    data: Mapping[str, Any],
    place: Place,
    certificate: x509.Certificate,
    warnings: Sequence[str],
    key: PrivateKey | None = None,
) -> Response:
    authority, expiration = place.authority, expiry_s(certificate)
    chain = authority.chain(place.issuer)
    shown = outputs.certificate(
        data, certificate.public_bytes(Encoding.DER), [issuer.der for issuer in chain], key
    )
    if fields.boolean(data, "remove_roots_from_chain"):
        is_root = [authority.certificate(one).issuer == authority.certificate(one).subject for one in chain]
        shown["ca_chain"] = [text for text, root in zip(shown["ca_chain"], is_root, strict=True) if not root]
    serial = serial_text(certificate.serial_number)
    shown |= {
        "serial_number": serial,
        "authority_key_id": outputs.authority_key_id(certificate),
        "not_before": int(certificate.not_valid_before_utc.timestamp()),
        "expiration": expiration,
    }
    warnings = [*warnings, *outputs.unused_key_format(data, key)]
    if place.role.not_after:
        warnings += unused(data, "not_after", "the role has its own")
    lease = None
    if place.role.generate_lease:
        left = expiration - mount.now_s()
        lease = Lease(duration_s=left, revoke="revoke", data={"serial_number": serial})
    return Response(data=shown, warnings=warnings, lease=lease)
