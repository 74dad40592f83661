"""Tidy: removes certificates that have expired, revocations of such, and issuers.

    tidy    tidy-status    config/auto-tidy

The names below `expiry/` are in the order of time, so that only what has expired is read. A request does a
part at once; the rest follows once a minute. A revoked certificate is taken from the CRL together with a new
head (`revocation.py`), so that each CRL holds the same on all nodes.
"""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import msgpack

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.pki import crl, lifetime
from aspenfs.secrets.pki.authority import Authority, expiry_s
from aspenfs.secrets.pki.mount import Mount, insist
from aspenfs.secrets.pki.revocation import Head, Revoked
from aspenfs.secrets.pki.state import State, known
from aspenfs.secrets.request import Request, Response

_ROW: Final = "tidy"
_CONFIG_ROW: Final = "config/auto-tidy"
_BATCH: Final = 20  # certificates in one commit: four rows each, and a head
_BATCHES: Final = 50  # in one go
_YEAR_S: Final = 31_536_000
_DURATION: Final = {"read": fields.duration_s}
# Vault's settings that have one value here, of a run and of config/auto-tidy alone. Its clients read them.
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
class Config:
    """Fields and defaults of Vault; durations in seconds."""

    tidy_cert_store: bool = False
    tidy_revoked_certs: bool = False
    tidy_expired_issuers: bool = False
    safety_buffer: int = dataclasses.field(default=259_200, metadata=_DURATION)
    issuer_safety_buffer: int = dataclasses.field(default=_YEAR_S, metadata=_DURATION)


@dataclass(frozen=True, slots=True, kw_only=True)
class Auto:
    enabled: bool = False
    interval_duration: int = dataclasses.field(default=43_200, metadata=_DURATION)


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """Of the last run. `after`: how far it is."""

    config: Config
    started_s: int
    finished_s: int = 0
    after: str = ""
    certificates: int = 0
    revocations: int = 0


def _read(data: Mapping[str, Any], base: Any) -> Any:
    found = {}
    for one in dataclasses.fields(base):
        if data.get(one.name) is not None:
            found[one.name] = one.metadata.get("read", fields.boolean)(data, one.name)
    return replace(base, **found)


def _config(data: Mapping[str, Any], base: Config) -> Config:
    config: Config = _read(data, base)
    if fields.boolean(data, "tidy_revocation_list"):  # the former name
        config = replace(config, tidy_revoked_certs=True)
    if config.safety_buffer < 1 or config.issuer_safety_buffer < 1:
        raise errors.InvalidArgument("safety_buffer, issuer_safety_buffer: a second is the least")
    return config


# --- requests ---


async def start(mount: Mount, request: Request) -> Response:
    status = await _load(mount)
    if status is not None and not status.finished_s:
        warning = "Tidy operation already in progress."
        return Response(status=202, data={}, warnings=[warning])
    await run(mount, Status(config=_config(request.data, Config()), started_s=mount.now_s()))
    return Response(status=202, data={}, warnings=["Tidy operation successfully started; see tidy-status."])


async def read_status(mount: Mount, request: Request) -> Response:
    status = await _load(mount)
    if status is None:
        unknown = (
            *dataclasses.asdict(Config()), "error", "time_started", "time_finished",
            "cert_store_deleted_count", "revoked_cert_deleted_count",
        )  # fmt: skip
        return Response(data={"state": "Inactive", **dict.fromkeys(unknown)})
    finished = lifetime.rfc3339(status.finished_s) if status.finished_s else None
    return Response(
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


async def read_auto(mount: Mount, request: Request) -> Response:
    auto, config = await _auto(mount)
    fixed = FIXED | FIXED_AUTO | {"pause_duration": "0s"}  # the only duration that Vault shows as text
    return Response(data=dataclasses.asdict(auto) | dataclasses.asdict(config) | fixed)


async def write_auto(mount: Mount, request: Request) -> Response:
    async def attempt() -> None:
        entry = await mount.storage.get(_CONFIG_ROW)
        present_auto, present = await _auto(mount)
        auto: Auto = _read(request.data, present_auto)
        config = _config(request.data, present)
        chosen = config.tidy_cert_store or config.tidy_revoked_certs or config.tidy_expired_issuers
        if auto.enabled and not chosen:
            raise errors.InvalidArgument(
                "enabled: nothing is to be removed; set tidy_cert_store, tidy_revoked_certs or "
                "tidy_expired_issuers"
            )
        row = json.dumps([dataclasses.asdict(auto), dataclasses.asdict(config)]).encode()
        await mount.storage.commit({_CONFIG_ROW: row}, {_CONFIG_ROW: entry.revision if entry else 0})

    await insist(attempt)
    return await read_auto(mount, request)


async def _auto(mount: Mount) -> tuple[Auto, Config]:
    entry = await mount.storage.get(_CONFIG_ROW)
    if entry is None:
        return Auto(), Config()
    auto, config = json.loads(entry.value)
    return known(Auto, auto), known(Config, config)


# --- running ---


async def _load(mount: Mount) -> Status | None:
    entry = await mount.storage.get(_ROW)
    if entry is None:
        return None
    found = msgpack.unpackb(entry.value)
    return known(Status, {**found, "config": known(Config, found["config"])})


async def continue_(mount: Mount) -> None:
    """Goes on with a run, or begins one if it is time."""
    status = await _load(mount)
    if status is not None and not status.finished_s:
        await run(mount, status)
        return
    auto, config = await _auto(mount)
    last_s = status.started_s if status is not None else 0
    if auto.enabled and mount.now_s() >= last_s + auto.interval_duration:
        await run(mount, Status(config=config, started_s=mount.now_s()))


async def run(mount: Mount, status: Status) -> None:
    config = status.config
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


async def _remove(mount: Mount, status: Status, expired: Sequence[str]) -> Status:
    """The certificates with these names below `expiry/`, in one commit."""
    serials = [name.partition(".")[2] for name in expired]
    settings = (await mount.authority()).state.crl
    config = status.config

    async def attempt() -> tuple[int, int]:
        rows = await mount.storage.get_many([f"revoked/{serial}" for serial in serials])
        changes: dict[str, bytes | None] = {}
        revoked: dict[str, Revoked] = {}
        for name, serial, row in zip(expired, serials, rows, strict=True):
            if row is not None and config.tidy_revoked_certs:
                revoked[serial] = Revoked.unpacked(row.value)
                changes |= {f"revoked/{serial}": None, revoked[serial].entry(serial): None}
            elif row is not None or not config.tidy_cert_store:
                continue
            changes |= {f"cert/{serial}": None, f"expiry/{name}": None}
        heads = sorted({f"crl/{one.signer}" for one in revoked.values()})
        entries = await mount.storage.get_many(heads)
        expected = {path: entry.revision if entry else 0 for path, entry in zip(heads, entries, strict=True)}
        for path, entry in zip(heads, entries, strict=True):
            head = Head.unpacked(entry.value) if entry else Head()
            new = crl.renewed(head, settings, mount.now_s())
            changes[path] = new._replace(swept=new.generation).packed()
        if changes:
            await mount.storage.commit(changes, expected)
        removed = sum(path.startswith("cert/") for path in changes)
        return removed - len(revoked), len(revoked)

    certificates, revocations = await insist(attempt)
    return replace(
        status,
        after=expired[-1],
        certificates=status.certificates + certificates,
        revocations=status.revocations + revocations,
    )


async def _remove_issuers(mount: Mount, config: Config) -> None:
    """Those that have expired long ago, but the default. Their keys stay."""
    end_s = mount.now_s() - config.issuer_safety_buffer

    def decide(authority: Authority) -> tuple[State, None]:
        present = authority.state
        kept = {
            id: issuer
            for id, issuer in present.issuers.items()
            if id == present.default_issuer or expiry_s(authority.certificate(issuer)) >= end_s
        }
        return replace(present, issuers=kept), None

    await mount.change(decide)
