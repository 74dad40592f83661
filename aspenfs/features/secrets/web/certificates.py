"""The certificates that expire soon or have lately expired, on the cluster's page. It needs `list` on a PKI
engine's `certs`.
"""

from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final

import trio
from cryptography import x509

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.secrets.core.pki.authority import expiry_s
from aspenfs.features.secrets.core.pki.engine import PkiEngine
from aspenfs.features.secrets.core.pki.mount import serial_path, serial_text
from aspenfs.features.site.api import Visit
from aspenfs.monitoring.validity import ValidityPeriod

EXAMINED_MAX: Final = 2000  # of one engine's valid certificates, and as many expired ones
EXPIRED_DAYS: Final = 30  # for which an expired certificate is listed
_DAY_S: Final = 86_400
_BATCH: Final = 50  # decrypted and parsed in one step of the loop


async def expiring(core: AccessCore, visit: Visit, caller: Authorizer) -> Mapping[str, Any] | None:
    """Returns the panel of certificates near their end, or None if the caller may list no PKI engine.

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
            examined, is_complete[mount.path] = await _examined(engine, now_s)
            latest = {row["names"]: row for row in sorted(examined, key=lambda row: row["end_s"])}
            rows += (row | {"mount": mount.path} for row in latest.values() if row["is_ending"])
    rows.sort(key=lambda row: abs(row["end_s"] - now_s))
    cut = [path for path, is_whole in is_complete.items() if not is_whole]
    bounds = {"examined": EXAMINED_MAX, "expired_days": EXPIRED_DAYS}
    return {**visit.paged(rows), "cut": cut, **bounds} if is_complete else None


async def _examined(engine: PkiEngine, now_s: int) -> tuple[list[dict[str, Any]], bool]:
    """Returns the issuers, and the valid and lately expired certificates, and whether these are all."""
    storage = engine.mount.storage
    valid = storage.names("expiry/", after=f"{now_s:010x}", limit=EXAMINED_MAX)
    expired = _lately_expired(storage, now_s)
    serials = [name.partition(".")[2] for name in (*valid, *expired)]
    rows = [_described(issuer, now_s) for issuer in await engine.issuer_certificates()]
    for start in range(0, len(serials), _BATCH):
        batch = serials[start : start + _BATCH]
        entries = await storage.get_many(
            [f"cert/{serial}" for serial in batch if not storage.stat(f"revoked/{serial}")]
        )
        rows += (_described(x509.load_der_x509_certificate(entry.value), now_s) for entry in entries if entry)
        await trio.lowlevel.checkpoint()
    return rows, max(len(valid), len(expired)) < EXAMINED_MAX


def _lately_expired(storage: EngineStorage, now_s: int) -> list[str]:
    """Returns names below `expiry/`, which are TIME.SERIAL. The latest days take precedence."""
    names: list[str] = []
    for day in range(EXPIRED_DAYS):
        end_s = now_s - day * _DAY_S
        later_names = storage.walk("expiry/", after=f"expiry/{end_s - _DAY_S:010x}")
        for name in islice(later_names, EXAMINED_MAX - len(names)):
            if name >= f"expiry/{end_s:010x}":
                break
            names.append(name.removeprefix("expiry/"))
    return names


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
        "has_expired": period.end_s <= now_s,
        "is_ending": period.is_ending(now_s),
    }
