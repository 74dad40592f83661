"""Handlers for the private keys of a mount. A key can be exported only by the request that generates it."""

from contextlib import suppress
from dataclasses import replace

from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import DONE, SecretsRequest, SecretsResponse
from aspenfs.features.secrets.core.pki import state
from aspenfs.features.secrets.core.pki.authority import DEFAULT, PkiAuthority
from aspenfs.features.secrets.core.pki.handlers import issuers
from aspenfs.features.secrets.core.pki.handlers.issuers import checked_name
from aspenfs.features.secrets.core.pki.keys import kind
from aspenfs.features.secrets.core.pki.mount import PkiMount
from aspenfs.features.secrets.core.pki.output_formats import chosen_format, private_key, unused_key_format
from aspenfs.features.secrets.core.pki.state import PkiKey, PkiState


async def list_keys(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    present = (await mount.authority()).state
    info = {
        id: {"key_name": key.name, "is_default": id == present.default_key}
        for id, key in present.keys.items()
    }
    return issuers.list_response(sorted(present.keys), info)


def _shown_key(key: PkiKey, **more: str) -> SecretsResponse:
    return SecretsResponse(data={"key_id": key.id, "key_name": key.name, "key_type": key.type, **more})


async def read_key(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    try:
        authority = await mount.authority()
        key = authority.key(reference)
    except errors.NotFound as error:
        return issuers.not_found_response(error)
    identifier = x509.SubjectKeyIdentifier.from_public_key(authority.private_key_of(key).public_key())
    return _shown_key(key, subject_key_id=identifier.digest.hex(":"))


async def update_key(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    name = checked_name(request.data, "key")

    def decide(authority: PkiAuthority) -> tuple[PkiState, PkiKey]:
        key = replace(authority.key(reference), name=name)
        return state.with_key(authority.state, key), key

    try:
        return _shown_key(await mount.change(decide))
    except errors.NotFound as error:
        return issuers.not_found_response(error)


async def delete_key(mount: PkiMount, request: SecretsRequest, reference: str) -> SecretsResponse:
    def decide(authority: PkiAuthority) -> tuple[PkiState, None]:
        present = authority.state
        id = authority.key(reference).id
        users = [issuer.id for issuer in present.issuers.values() if issuer.key_id == id]
        if users:
            raise errors.InvalidArgument(f"Failed to Delete Key. Key in Use by Issuer: {', '.join(users)}")
        keys = {other: key for other, key in present.keys.items() if other != id}
        default = "" if id == present.default_key else present.default_key
        return replace(present, keys=keys, default_key=default), None

    with suppress(errors.NotFound):  # a repeated DELETE succeeds, as with Vault
        await mount.change(decide)
    return DONE


async def generate_key(mount: PkiMount, request: SecretsRequest, exported: str) -> SecretsResponse:
    data = request.data
    if exported not in ("internal", "exported"):
        raise errors.InvalidArgument(f"unknown type {exported} in the path: it must be internal or exported")
    wanted = kind(fields.text(data, "key_type", "rsa"), fields.integer(data, "key_bits"))
    if wanted.type == "any":
        raise errors.InvalidArgument("unknown key type any; must be rsa, ec or ed25519")
    name = checked_name(data, "key")
    chosen_format(data)  # an unknown format is refused before a key is generated
    private = await mount.make_key(wanted)
    key = state.new_key(private, mount.new_id(), name)
    await mount.change(lambda authority: (state.with_key(authority.state, key), None))
    if exported == "internal":
        return replace(_shown_key(key), warnings=unused_key_format(data, None))
    return _shown_key(key, **private_key(data, private))


async def read_default_key(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    return SecretsResponse(data={DEFAULT: (await mount.authority()).state.default_key})


async def write_default_key(mount: PkiMount, request: SecretsRequest) -> SecretsResponse:
    reference = fields.text(request.data, DEFAULT, "")
    if reference in ("", DEFAULT):
        raise errors.InvalidArgument("default: the name or id of a key is required")

    def decide(authority: PkiAuthority) -> tuple[PkiState, str]:
        try:
            id = authority.key(reference).id
        except errors.NotFound as error:
            raise errors.InvalidArgument(f"Error resolving key reference: {error}") from None
        return replace(authority.state, default_key=id), id

    return SecretsResponse(data={DEFAULT: await mount.change(decide)})
