"""Handlers for the settings of a mount: `config/urls`, `config/crl` and `config/cluster`."""

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final
from urllib.parse import urlsplit

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki.authority import PkiAuthority
from aspenfs.features.secrets.core.pki.mount import PkiMount
from aspenfs.features.secrets.core.pki.state import CrlConfig, IssuerUrls, PkiState

URL_FIELDS: Final = (
    "issuing_certificates",
    "crl_distribution_points",
    "delta_crl_distribution_points",
    "ocsp_servers",
)
# Vault settings with a fixed value in aspenfs, which its clients expect to read. -1 means no limit.
FIXED_CRL: Final = {
    "cross_cluster_revocation": False,
    "max_crl_entries": -1,
    "unified_crl": False,
    "unified_crl_on_existing_paths": False,
}


# --- urls ---


def read_urls(data: Mapping[str, Any], present: IssuerUrls, templating_field: str) -> IssuerUrls:
    """Returns `present` updated with the URL fields in `data`. An empty string clears a list."""
    templating = fields.boolean(data, templating_field, present.templating)
    lists: dict[str, Sequence[str]] = {}
    for field in URL_FIELDS:
        urls: Sequence[str] = getattr(present, field)
        if data.get(field) is not None:
            urls = [url for url in fields.texts(data, field) if url]
        for url in urls:
            if not _is_url(url, templating):
                raise errors.InvalidArgument(
                    f"invalid URL found in Authority Information Access (AIA) parameter {field}: {url:.200}"
                )
        lists[field] = urls
    return IssuerUrls(**lists, templating=templating)


def _is_url(url: str, templating: bool) -> bool:
    if templating and "{{" in url:
        return url.isascii() and url.isprintable()
    try:
        parts = urlsplit(url)
        has_place = bool(parts.hostname) or (parts.scheme == "ldap" and bool(parts.path))
    except ValueError:
        return False
    plain = url.isascii() and url.isprintable() and " " not in url and "{{" not in url
    return plain and has_place and parts.scheme in ("http", "https", "ldap", "ldaps")


def urls_data(urls: IssuerUrls) -> dict[str, Any]:
    return {field: list(getattr(urls, field)) for field in URL_FIELDS}


async def read_config_urls(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return _urls_answer((await mount.authority()).state)


def _urls_answer(present: PkiState) -> SecretsResponse:
    return SecretsResponse(data={**urls_data(present.urls), "enable_templating": present.urls.templating})


async def write_config_urls(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    def decide(authority: PkiAuthority) -> tuple[PkiState, PkiState]:
        present = authority.state
        new = replace(present, urls=read_urls(request.data, present.urls, "enable_templating"))
        return new, new

    return _urls_answer(await mount.change(decide))


async def read_cluster(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    present = (await mount.authority()).state
    return SecretsResponse(data={"path": present.path, "aia_path": present.aia_path})


async def write_cluster(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    def decide(authority: PkiAuthority) -> tuple[PkiState, None]:
        urls: dict[str, Any] = {}
        for field in ("path", "aia_path"):
            urls[field] = fields.text(request.data, field, getattr(authority.state, field)).rstrip("/")
            if urls[field] and not _is_url(urls[field], False):
                raise errors.InvalidArgument(f"{field}: {urls[field]:.200} is not a URL")
        return replace(authority.state, **urls), None

    await mount.change(decide)
    return await read_cluster(mount, request)


async def read_acme(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    """Reports ACME as disabled. Without this path, `vault pki health-check` considers the server outdated."""
    return SecretsResponse(data={"enabled": False})


# --- crl ---


def seconds(config: CrlConfig, field: str) -> int:
    return fields.duration_s({field: getattr(config, field)}, field)


async def read_crl(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return SecretsResponse(data=dataclasses.asdict((await mount.authority()).state.crl) | FIXED_CRL)


async def write_crl(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    """Updates the CRL settings. They apply to the next CRL; one that no longer matches them is replaced when
    read.
    """

    def decide(authority: PkiAuthority) -> tuple[PkiState, None]:
        config = _read_crl(request.data, authority.state.crl)
        return replace(authority.state, crl=config), None

    await mount.change(decide)
    return await read_crl(mount, request)


def _read_crl(data: Mapping[str, Any], present: CrlConfig) -> CrlConfig:
    changes: dict[str, Any] = {}
    for known in dataclasses.fields(CrlConfig):
        if data.get(known.name) is None:
            continue
        if known.type is bool:
            changes[known.name] = fields.boolean(data, known.name)
        else:
            fields.duration_s(data, known.name)  # only a check: the duration is stored as its text
            changes[known.name] = fields.text(data, known.name)
    config = replace(present, **changes)
    expiry_s = seconds(config, "expiry")
    if expiry_s < 1:
        raise errors.InvalidArgument("expiry: a CRL must be valid for at least one second")
    if config.auto_rebuild and seconds(config, "auto_rebuild_grace_period") >= expiry_s:
        raise errors.InvalidArgument(
            f"auto_rebuild_grace_period: {config.auto_rebuild_grace_period} must be "
            f"shorter than the expiry, {config.expiry}"
        )
    if config.enable_delta and seconds(config, "delta_rebuild_interval") >= expiry_s:
        raise errors.InvalidArgument(
            f"delta_rebuild_interval: {config.delta_rebuild_interval} must be "
            f"shorter than the expiry, {config.expiry}"
        )
    if config.enable_delta and not config.auto_rebuild:
        raise errors.InvalidArgument(
            "enable_delta: requires auto_rebuild, since without it every revocation rebuilds the complete CRL"
        )
    return config
