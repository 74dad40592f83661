"""Handlers that list, read, update and delete issuers, and select the default one.

Issuers are created in `generate.py` and `imports.py`; their keys are managed in `key_requests.py`.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from cryptography import x509

from aspenfs import errors
from aspenfs.crypto import pem
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import DONE, SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki import state
from aspenfs.features.secrets.core.pki.authority import DEFAULT, PkiAuthority
from aspenfs.features.secrets.core.pki.handlers import config
from aspenfs.features.secrets.core.pki.lifetime import rfc3339
from aspenfs.features.secrets.core.pki.mount import PkiMount, serial_text
from aspenfs.features.secrets.core.pki.state import USAGES, Issuer, PkiState

_BEHAVIORS: Final = ("err", "truncate", "permit")
_NAME: Final = re.compile(r"\w([\w.-]*\w)?", re.ASCII)


def is_name(text: str) -> bool:
    """Returns whether `text` is a valid name for an issuer, a key or a role."""
    return len(text) <= 255 and _NAME.fullmatch(text) is not None


def checked_name(data: Mapping[str, Any], noun: str) -> str:
    """Returns the validated field `issuer_name` or `key_name`, depending on `noun`, or "" if it is absent."""
    name = fields.text(data, f"{noun}_name", "").strip()
    if name == DEFAULT:
        raise errors.InvalidArgument(f'reserved keyword "default" can not be used as {noun} name')
    if name and not is_name(name):
        raise errors.InvalidArgument(f"{noun} name contained invalid characters")
    return name


# --- showing ---


def issuer_data(authority: PkiAuthority, issuer: Issuer) -> dict[str, Any]:
    answer = {
        "issuer_id": issuer.id,
        "issuer_name": issuer.name,
        "key_id": issuer.key_id,
        "certificate": pem.certificate_pem(issuer.der),
        "manual_chain": list(issuer.manual_chain) or None,
        "ca_chain": [pem.certificate_pem(link.der) for link in authority.chain(issuer)],
        "leaf_not_after_behavior": issuer.leaf_not_after_behavior,
        "usage": ",".join(issuer.usage),
        "revocation_signature_algorithm": "",
        "revoked": bool(issuer.revoked_s),
        "enable_aia_url_templating": issuer.urls.templating,
        **config.urls_data(issuer.urls),
    }
    if issuer.revoked_s:
        answer |= revocation_times(issuer.revoked_s)
    return answer


def revocation_times(moment_s: int) -> dict[str, Any]:
    return {"revocation_time": moment_s, "revocation_time_rfc3339": rfc3339(moment_s)}


def not_found_response(error: errors.NotFound) -> SecretsResponse:
    """Returns the response for an unknown issuer or key: status 500, as in Vault, because clients
    rely on it.
    """
    return SecretsResponse(status=500, errors=[str(error)])


async def list_issuers(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    authority = await mount.authority()
    issuers = authority.state.issuers
    info = {
        id: {
            "issuer_name": issuer.name,
            "key_id": issuer.key_id,
            "is_default": id == authority.state.default_issuer,
            "serial_number": serial_text(authority.certificate(issuer).serial_number),
        }
        for id, issuer in issuers.items()
    }
    return list_response(sorted(issuers), info)


def list_response(names: Sequence[str], info: Mapping[str, Any]) -> SecretsResponse:
    if not names:
        raise errors.NotFound
    return SecretsResponse(data={"keys": names, "key_info": info})


async def read_issuer(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    authority = await mount.authority()
    try:
        return SecretsResponse(data=issuer_data(authority, authority.issuer(reference)))
    except errors.NotFound as error:
        return not_found_response(error)


async def read_issuer_json(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    """Returns the public fields of an issuer, which can be read without a token."""
    response = await read_issuer(mount, request, reference)
    if response.data is None:
        return response
    public = ("certificate", "ca_chain", "issuer_id", "issuer_name")
    return SecretsResponse(data={name: response.data[name] for name in public})


# --- changing ---


async def update_issuer(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    """Updates an issuer. POST resets omitted fields to their defaults; PATCH keeps them."""
    data = request.data
    is_patch = request.operation == "patch"

    def decide(authority: PkiAuthority) -> tuple[PkiState, str]:
        issuer = authority.issuer(reference)
        base = (
            issuer
            if is_patch
            else replace(issuer, usage=_default_usages(issuer), leaf_not_after_behavior="err")
        )
        base = base if is_patch else replace(base, name="", manual_chain=(), urls=state.IssuerUrls())
        new = _changed(authority, base, data)
        return state.with_issuer(authority.state, new), new.id

    try:
        id = await mount.change(decide)
    except errors.NotFound as error:
        return not_found_response(error)
    return await read_issuer(mount, request, id)


def _default_usages(issuer: Issuer) -> Sequence[str]:
    """Returns an issuer's default usages: all of them, except issuing certificates if it is revoked."""
    return [usage for usage in USAGES if not issuer.revoked_s or usage != "issuing-certificates"]


def _changed(authority: PkiAuthority, issuer: Issuer, data: Mapping[str, Any]) -> Issuer:
    name = checked_name(data, "issuer") if "issuer_name" in data else issuer.name
    behavior = fields.text(data, "leaf_not_after_behavior", issuer.leaf_not_after_behavior)
    if behavior not in _BEHAVIORS:
        raise errors.InvalidArgument(
            f"leaf_not_after_behavior: must be err, truncate or permit, not {behavior!r:.40}"
        )
    chain = issuer.manual_chain
    if data.get("manual_chain") is not None:
        chain = _manual_chain(authority, issuer, fields.texts(data, "manual_chain"))
    return replace(
        issuer,
        name=name,
        leaf_not_after_behavior=behavior,
        usage=_usage(authority, issuer, data),
        manual_chain=chain,
        urls=config.read_urls(data, issuer.urls, "enable_aia_url_templating"),
    )


def _manual_chain(authority: PkiAuthority, issuer: Issuer, references: Sequence[str]) -> Sequence[str]:
    chain = [issuer.id if word == "self" else authority.issuer(word).id for word in references if word]
    if chain and chain[0] != issuer.id:
        raise errors.InvalidArgument(
            f"expected first cert in chain to be a self-reference, but was: {references[0]}/{chain[0]}"
        )
    return chain


def _usage(authority: PkiAuthority, issuer: Issuer, data: Mapping[str, Any]) -> Sequence[str]:
    if data.get("usage") is None:
        return issuer.usage
    requested = {word.lower() for word in fields.texts(data, "usage") if word} | {"read-only"}
    if unknown := requested - set(USAGES):
        raise errors.InvalidArgument(
            f"Unable to parse specified usages: {sorted(unknown)} - valid values are {', '.join(USAGES)}"
        )
    if issuer.revoked_s and "issuing-certificates" in requested:
        raise errors.InvalidArgument("usage: the issuer was revoked, so it cannot sign certificates")
    if "crl-signing" in requested and not _may_sign_crls(authority.certificate(issuer)):
        raise errors.InvalidArgument(
            "usage: the certificate of the issuer has no key usage CRLSign, so it cannot sign CRLs"
        )
    return [usage for usage in USAGES if usage in requested]


def _may_sign_crls(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.KeyUsage).value.crl_sign
    except x509.ExtensionNotFound:
        return True


async def delete_issuer(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    def decide(authority: PkiAuthority) -> tuple[PkiState, bool]:
        present = authority.state
        id = authority.issuer(reference).id
        was_default = id == present.default_issuer
        issuers = {other: issuer for other, issuer in present.issuers.items() if other != id}
        default = "" if was_default else present.default_issuer
        return replace(present, issuers=issuers, default_issuer=default), was_default

    try:
        was_default = await mount.change(decide)
    except errors.NotFound as error:  # a repeated DELETE succeeds, as with Vault
        return SecretsResponse(status=200, data={}, warnings=[str(error)])
    if not was_default:
        return DONE
    warning = f"issuer {reference} was the default: choose another one in config/issuers"
    return SecretsResponse(status=200, data={}, warnings=[warning])


async def delete_root(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    def decide(authority: PkiAuthority) -> tuple[PkiState, None]:
        return replace(authority.state, issuers={}, keys={}, default_issuer="", default_key=""), None

    await mount.change(decide)
    warning = "all issuers and all keys are deleted; DELETE issuer/:ref and key/:ref remove single ones"
    return SecretsResponse(status=200, data={}, warnings=[warning])


# --- which is the default ---


async def read_default(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return _defaults((await mount.authority()).state)


def _defaults(present: PkiState) -> SecretsResponse:
    return SecretsResponse(
        data={DEFAULT: present.default_issuer, "default_follows_latest_issuer": present.follows_latest}
    )


async def write_default(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return await _write_default(mount, request, fields.text(request.data, DEFAULT, ""))


async def replace_root(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    """Sets the default issuer: unless the request names another, the one that `root/rotate` named `next`."""
    return await _write_default(mount, request, fields.text(request.data, DEFAULT, "next"))


async def _write_default(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    if reference in ("", DEFAULT):
        raise errors.InvalidArgument("default: the name or id of an issuer is required")

    def decide(authority: PkiAuthority) -> tuple[PkiState, Issuer]:
        try:
            issuer = authority.issuer(reference)
        except errors.NotFound as error:
            raise errors.InvalidArgument(f"Error resolving issuer reference: {error}") from None
        follows = fields.boolean(
            request.data, "default_follows_latest_issuer", authority.state.follows_latest
        )
        return replace(authority.state, default_issuer=issuer.id, follows_latest=follows), issuer

    issuer = await mount.change(decide)
    answer = _defaults((await mount.authority()).state)
    if issuer.key_id:
        return answer
    warning = (
        "the key of this issuer is not in this mount: nothing can be signed by default until it is imported"
    )
    return replace(answer, warnings=[warning])
