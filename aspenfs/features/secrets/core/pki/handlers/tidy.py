"""Tidy: removes expired certificates, their revocations, and expired issuers.

    tidy    tidy-status    config/auto-tidy

The index `expiry/` is sorted by time, so only expired certificates are read. A request does the first part of
a run, and the rest continues once a minute. Removing a revocation also commits a new CRL head
(`revocation.py`), so a given CRL is the same on all nodes.
"""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import msgpack
from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki import crl, lifetime
from aspenfs.features.secrets.core.pki.authority import PkiAuthority, expiry_s
from aspenfs.features.secrets.core.pki.handlers.revocation import CrlHead, RevocationRecord
from aspenfs.features.secrets.core.pki.mount import PkiMount, retry_on_conflict, serial_path
from aspenfs.features.secrets.core.pki.state import PkiState, from_known_fields

_ROW: Final = "tidy"
_CONFIG_ROW: Final = "config/auto-tidy"
_BATCH: Final = 20  # certificates in one commit: four rows each, and a head
_BATCHES: Final = 50  # in one go
_YEAR_S: Final = 31_536_000
_DURATION: Final = {"read": fields.duration_s}
# Vault settings with a fixed value in aspenfs, which its clients expect to read: of a run, then of auto-tidy.
FIXED: Final = {
    "acme_account_safety_buffer": 2_592_000,
    "pause_duration": 0,
    "revocation_queue_safety_buffer": 172_800,
    "tidy_acme": False,
    "tidy_cert_metadata": False,
    "tidy_cmpv2_nonce_store": False,
    "tidy_cross_cluster_revoked_certs": False,
    "tidy_move_legacy_ca_bundle": False,
    "tidy_revocation_queue": False,
    "tidy_revoked_cert_issuer_associations": False,
}
FIXED_AUTO: Final = {
    "maintain_stored_certificate_counts": False,
    "max_startup_backoff_duration": 900,
    "min_startup_backoff_duration": 300,
    "publish_stored_certificate_count_metrics": False,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TidyConfig:
    """The options of a tidy run, with Vault's names and defaults. Durations are in seconds."""

    tidy_cert_store: bool = False
    tidy_revoked_certs: bool = False
    tidy_expired_issuers: bool = False
    safety_buffer: int = dataclasses.field(default=259_200, metadata=_DURATION)
    issuer_safety_buffer: int = dataclasses.field(default=_YEAR_S, metadata=_DURATION)


@dataclass(frozen=True, slots=True, kw_only=True)
class AutoTidyConfig:
    enabled: bool = False
    interval_duration: int = dataclasses.field(default=43_200, metadata=_DURATION)


@dataclass(frozen=True, slots=True, kw_only=True)
class TidyStatus:
    """The progress of the latest tidy run. `after` is the last name below `expiry/` that it has processed."""

    config: TidyConfig
    started_s: int
    finished_s: int = 0
    after: str = ""
    certificates: int = 0
    revocations: int = 0


def _read(data: Mapping[str, Any], base: Any) -> Any:
    """Returns the dataclass `base` with the settings that a request has. Each is a boolean or a duration."""
    changes = {}
    for setting in dataclasses.fields(base):
        if data.get(setting.name) is not None:
            changes[setting.name] = setting.metadata.get("read", fields.boolean)(data, setting.name)
    return replace(base, **changes)


def _config(data: Mapping[str, Any], base: TidyConfig) -> TidyConfig:
    config: TidyConfig = _read(data, base)
    if fields.boolean(data, "tidy_revocation_list"):  # the former name
        config = replace(config, tidy_revoked_certs=True)
    if config.safety_buffer < 1 or config.issuer_safety_buffer < 1:
        raise errors.InvalidArgument("safety_buffer and issuer_safety_buffer must be at least one second")
    return config


# --- requests ---


async def start(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    status = await _load(mount)
    if status is not None and not status.finished_s:
        warning = "Tidy operation already in progress."
        return SecretsResponse(status=202, data={}, warnings=[warning])
    await run(mount, TidyStatus(config=_config(request.data, TidyConfig()), started_s=mount.now_s()))
    return SecretsResponse(
        status=202, data={}, warnings=["Tidy operation successfully started; see tidy-status."]
    )


async def read_status(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    status = await _load(mount)
    if status is None:
        unknown = (
            *dataclasses.asdict(TidyConfig()),
            "error",
            "time_started",
            "time_finished",
            "cert_store_deleted_count",
            "revoked_cert_deleted_count",
        )
        return SecretsResponse(data={"state": "Inactive", **dict.fromkeys(unknown)})
    finished = lifetime.rfc3339(status.finished_s) if status.finished_s else None
    return SecretsResponse(
        data={
            **dataclasses.asdict(status.config),
            "state": "Finished" if finished else "Running",
            "error": None,
            "time_started": lifetime.rfc3339(status.started_s),
            "time_finished": finished,
            "cert_store_deleted_count": status.certificates,
            "revoked_cert_deleted_count": status.revocations,
        }
    )


async def read_auto(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    auto, config = await _auto(mount)
    fixed = FIXED | FIXED_AUTO | {"pause_duration": "0s"}  # the only duration that Vault shows as text
    return SecretsResponse(data=dataclasses.asdict(auto) | dataclasses.asdict(config) | fixed)


async def write_auto(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    async def attempt() -> None:
        entry = await mount.storage.get(_CONFIG_ROW)
        present_auto, present = await _auto(mount)
        auto: AutoTidyConfig = _read(request.data, present_auto)
        config = _config(request.data, present)
        chosen = config.tidy_cert_store or config.tidy_revoked_certs or config.tidy_expired_issuers
        if auto.enabled and not chosen:
            raise errors.InvalidArgument(
                "enabled: no tidy operation is selected; set tidy_cert_store, "
                "tidy_revoked_certs or tidy_expired_issuers"
            )
        row = json.dumps([dataclasses.asdict(auto), dataclasses.asdict(config)]).encode()
        await mount.storage.commit({_CONFIG_ROW: row}, {_CONFIG_ROW: entry.revision if entry else 0})

    await retry_on_conflict(attempt)
    return await read_auto(mount, request)


async def _auto(mount: PkiMount) -> tuple[AutoTidyConfig, TidyConfig]:
    entry = await mount.storage.get(_CONFIG_ROW)
    if entry is None:
        return AutoTidyConfig(), TidyConfig()
    auto, config = json.loads(entry.value)
    return from_known_fields(AutoTidyConfig, auto), from_known_fields(TidyConfig, config)


# --- running ---


async def _load(mount: PkiMount) -> TidyStatus | None:
    entry = await mount.storage.get(_ROW)
    if entry is None:
        return None
    stored = msgpack.unpackb(entry.value)
    return from_known_fields(
        TidyStatus, {**stored, "config": from_known_fields(TidyConfig, stored["config"])}
    )


async def may_have_removed(mount: PkiMount, certificate: x509.Certificate) -> bool:
    """Whether a run may have removed a certificate, so that nothing shows any more if it was revoked."""
    end_s = expiry_s(certificate)
    if mount.now_s() <= end_s or mount.storage.stat(f"cert/{serial_path(certificate.serial_number)}"):
        return False
    status = await _load(mount)
    return status is not None and end_s < (status.finished_s or mount.now_s())


async def run_if_due(mount: PkiMount) -> None:
    """Continues an unfinished tidy run, or starts one if auto-tidy is due."""
    status = await _load(mount)
    if status is not None and not status.finished_s:
        await run(mount, status)
        return
    auto, config = await _auto(mount)
    last_s = status.started_s if status is not None else 0
    if auto.enabled and mount.now_s() >= last_s + auto.interval_duration:
        await run(mount, TidyStatus(config=config, started_s=mount.now_s()))


async def run(mount: PkiMount, status: TidyStatus) -> None:
    """Does the next part of a run, at most `_BATCHES` commits, and stores its progress."""
    config = status.config
    # The names below `expiry/` are TIME.SERIAL, with the time in ten hexadecimal digits.
    end = f"{max(0, mount.now_s() - config.safety_buffer):010x}"
    is_done = not (config.tidy_cert_store or config.tidy_revoked_certs)
    for _ in range(_BATCHES):
        if is_done:
            break
        names = mount.storage.names("expiry/", after=status.after, limit=_BATCH)
        expired = [name for name in names if name < end]
        is_done = len(expired) < _BATCH
        if expired:
            status = await _remove(mount, status, expired)
    if is_done:
        if config.tidy_expired_issuers:
            await _remove_issuers(mount, config)
        status = replace(status, finished_s=mount.now_s(), after="")
    row: bytes = msgpack.packb(dataclasses.asdict(status))
    await mount.storage.commit({_ROW: row})


async def _remove(mount: PkiMount, status: TidyStatus, expired: Sequence[str]) -> TidyStatus:
    """Removes, in one commit, the certificates and revocations that these `expiry/` names refer to. Returns
    the new status.
    """
    serials = [name.partition(".")[2] for name in expired]
    settings = (await mount.authority()).state.crl
    config = status.config

    async def attempt() -> tuple[int, int]:
        """Returns how many unrevoked and how many revoked certificates it has removed."""
        rows = await mount.storage.get_many([f"revoked/{serial}" for serial in serials])
        changes: dict[str, bytes | None] = {}
        revoked: dict[str, RevocationRecord] = {}
        for name, serial, row in zip(expired, serials, rows, strict=True):
            if row is not None and config.tidy_revoked_certs:
                revoked[serial] = RevocationRecord.unpacked(row.value)
                changes |= {f"revoked/{serial}": None, revoked[serial].entry(serial): None}
            elif row is not None or not config.tidy_cert_store:
                continue  # a revoked certificate goes only together with its revocation
            changes |= {f"cert/{serial}": None, f"expiry/{name}": None}
        heads = sorted({f"crl/{revocation.signer}" for revocation in revoked.values()})
        entries = await mount.storage.get_many(heads)
        expected = {path: entry.revision if entry else 0 for path, entry in zip(heads, entries, strict=True)}
        for path, entry in zip(heads, entries, strict=True):
            head = CrlHead.unpacked(entry.value) if entry else CrlHead()
            new = crl.renewed(head, settings, mount.now_s())
            changes[path] = new._replace(swept=new.generation).packed()
        if changes:
            await mount.storage.commit(changes, expected)
        removed = sum(path.startswith("cert/") for path in changes)
        return removed - len(revoked), len(revoked)

    certificates, revocations = await retry_on_conflict(attempt)
    return replace(
        status,
        after=expired[-1],
        certificates=status.certificates + certificates,
        revocations=status.revocations + revocations,
    )


async def _remove_issuers(mount: PkiMount, config: TidyConfig) -> None:
    """Removes issuers that expired more than `issuer_safety_buffer` ago, except the default. Their keys
    remain.
    """
    end_s = mount.now_s() - config.issuer_safety_buffer

    def decide(authority: PkiAuthority) -> tuple[PkiState, None]:
        present = authority.state
        remaining = {
            id: issuer
            for id, issuer in present.issuers.items()
            if id == present.default_issuer or expiry_s(authority.certificate(issuer)) >= end_s
        }
        return replace(present, issuers=remaining), None

    await mount.change(decide)
