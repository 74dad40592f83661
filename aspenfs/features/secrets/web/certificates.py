"""The certificates that expire soon, on the cluster's page. It needs `list` on a PKI engine's `certs`."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import trio
from cryptography import x509

from aspenfs.access.core.request import SecretsOperation
from aspenfs.access.core.router import AccessCore, Authorizer
from aspenfs.features.secrets.core.pki.authority import expiry_s
from aspenfs.features.secrets.core.pki.engine import PkiEngine
from aspenfs.features.secrets.core.pki.mount import serial_path, serial_text
from aspenfs.features.site.api import Visit
from aspenfs.host.validity import ValidityPeriod

EXAMINED_MAX: Final = 2000  # of one engine's valid certificates, the next to expire first
_BATCH: Final = 50  # decrypted and parsed in one step of the loop


async def expiring(core: AccessCore, visit: Visit, caller: Authorizer) -> Mapping[str, Any] | None:
    """Returns the panel of certificates that expire soon, or None if the caller may list no PKI engine.

    It leaves out a certificate that is revoked, or has a successor with the same names.
    """
    mounts = core.opened().mounts
    now_s = core.clock.time_ns() // 10**9
    rows = list[dict[str, Any]]()
    is_complete = dict[str, bool]()
    for mount in list((await mounts.table()).values()):
        needed = SecretsOperation.LIST, f"{mount.path}/certs"
        if (
            mount.type == "pki"
            and caller.may(*needed)
            and isinstance(engine := mounts.engine(mount), PkiEngine)
        ):
            await caller.check(*needed)  # for its audit record
            valid, is_complete[mount.path] = await _valid(engine, now_s)
            latest = {row["names"]: row for row in sorted(valid, key=lambda row: row["end_s"])}
            rows += (row | {"mount": mount.path} for row in latest.values() if row["is_ending"])
    rows.sort(key=lambda row: row["end_s"])
    cut = [path for path, is_whole in is_complete.items() if not is_whole]
    return {**visit.paged(rows), "cut": cut, "examined": EXAMINED_MAX} if is_complete else None


async def _valid(engine: PkiEngine, now_s: int) -> tuple[list[dict[str, Any]], bool]:
    """Returns the issuers and the valid certificates, and whether these are all."""
    storage = engine.mount.storage
    after = f"{now_s:010x}"
    rows = [_described(issuer, now_s) for issuer in await engine.issuer_certificates()]
    for _ in range(EXAMINED_MAX // _BATCH):
        if not (names := storage.names("expiry/", after=after, limit=_BATCH)):
            return rows, True
        after = names[-1]
        serials = [name.partition(".")[2] for name in names]
        entries = await storage.get_many(
            [f"cert/{serial}" for serial in serials if not storage.stat(f"revoked/{serial}")]
        )
        rows += (_described(x509.load_der_x509_certificate(entry.value), now_s) for entry in entries if entry)
        await trio.lowlevel.checkpoint()
    return rows, False


def _described(certificate: x509.Certificate, now_s: int) -> dict[str, Any]:
    common = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    names = [str(attribute.value) for attribute in common]
    with suppress(x509.ExtensionNotFound, ValueError):  # a CSR may have brought a malformed extension
        others = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names += sorted(str(name.value) for name in others)
    period = ValidityPeriod(certificate.not_valid_before_utc.timestamp(), expiry_s(certificate))
    return {
        "names": ", ".join(dict.fromkeys(names)) or certificate.subject.rfc4514_string(),
        "serial": serial_text(serial_path(abs(certificate.serial_number))),
        "end_s": period.end_s,
        "end": period.describe(now_s),
        "is_ending": period.is_ending(now_s),
    }
