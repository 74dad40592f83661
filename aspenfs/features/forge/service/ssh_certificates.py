"""Decides which entity an SSH certificate stands for (docs/reference/forge.md).

Its principal must be the entity's id. A name would not do: roles give names such as `deploy` to many people,
for logins to hosts.
"""

import base64
import re
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.identity.ssh_keys import fingerprint_of
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.secrets import api as secrets

SUFFIX: Final = "-cert-v01@openssh.com"  # of the type of a certificate
_ID: Final = re.compile(r"[\w:.@-]{1,200}", re.ASCII)  # needs no escapes in authorized_keys
_CHECKED_BY_SSHD: Final = {b"source-address", b"verify-required"}  # critical options


class CertifiedEntity(NamedTuple):
    """The holder of a valid certificate. `proof` names its key and serial number, for the reflog."""

    id: str
    name: str
    proof: str
    authority: str  # the public key, as "TYPE BASE64"


async def trusted_engine(service: ForgeService, path: str) -> secrets.SshAuthority:
    """Returns the authority of the SSH engine at `path`. Raises the errors of `secrets.ssh_authority`."""
    return await secrets.ssh_authority(service.secrets, path)


async def verify(service: ForgeService, path: str, kind: str, wire: bytes) -> CertifiedEntity:
    """Checks a certificate against the authority of the engine at `path`, and returns its holder.

    Raises AccessDenied unless that authority has signed it, NotPermitted if it is not valid for the forge,
    and the errors of `trusted_engine`.
    """
    if not path:
        raise errors.AccessDenied(
            "this host does not accept certificates: see `aspen forge sshd --authority`"
        )
    authority = (await (await trusted_engine(service, path)).public_key()).strip()
    certificate = _signed_by(authority, kind, wire)
    if certificate.type is not serialization.SSHCertificateType.USER:
        raise errors.NotPermitted("this is a host certificate, not a user certificate")
    if not certificate.valid_after <= service.forge.clock.time_ns() // 10**9 < certificate.valid_before:
        raise errors.NotPermitted("this certificate has expired, or is not valid yet")
    if certificate.critical_options.keys() - _CHECKED_BY_SSHD:
        raise errors.NotPermitted(
            "this certificate has an unsupported critical option, such as force-command"
        )
    index = IdentityIndex(service.forge.store)
    principals = (principal.decode(errors="replace") for principal in certificate.valid_principals)
    named = {entity_id: index.name_of(entity_id) for entity_id in principals if _ID.fullmatch(entity_id)}
    named = {
        entity_id: name
        for entity_id, name in named.items()
        if name and index.named(ENTITY, name) == entity_id
    }
    if len(named) != 1:
        raise errors.NotPermitted("exactly one principal of a certificate must be the id of an entity")
    voided_ns = await service.secrets.opened().tokens.rows.own_voided_ns(*named)
    if voided_ns and certificate.valid_after * 10**9 <= voided_ns:
        raise errors.NotPermitted(
            "this certificate was issued before its identity's credentials were revoked: get a new one"
        )
    proof = f"{fingerprint_of(secrets.certified_key(certificate))} serial {certificate.serial:x}"
    return CertifiedEntity(*named.popitem(), proof, authority)


def _signed_by(authority: str, kind: str, wire: bytes) -> serialization.SSHCertificate:
    try:
        certificate = serialization.load_ssh_public_identity(kind.encode() + b" " + base64.b64encode(wire))
        if (
            isinstance(certificate, serialization.SSHCertificate)
            and secrets.public_text(certificate.signature_key()).strip() == authority
        ):
            certificate.verify_cert_signature()
            return certificate
    except ValueError, InvalidSignature, UnsupportedAlgorithm, NotImplementedError:
        pass
    raise errors.AccessDenied("this certificate was not issued by the authority that this host trusts")
