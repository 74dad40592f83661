"""Requests about the private keys of a mount. One leaves it only when it is made, if that is asked."""

from contextlib import suppress
from dataclasses import replace

from cryptography import x509

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.pki import issuers, state
from aspenfs.secrets.pki.authority import DEFAULT, Authority
from aspenfs.secrets.pki.issuers import checked_name
from aspenfs.secrets.pki.keys import kind
from aspenfs.secrets.pki.mount import Mount
from aspenfs.secrets.pki.outputs import chosen_format, private_key, unused_key_format
from aspenfs.secrets.pki.state import Key, State
from aspenfs.secrets.request import DONE, Request, Response


async def list_keys(mount: Mount, request: Request) -> Response:
    present = (await mount.authority()).state
    info = {
        id: {"key_name": key.name, "is_default": id == present.default_key}
        for id, key in present.keys.items()
    }
    return issuers.listed(sorted(present.keys), info)


def _shown_key(key: Key, **more: str) -> Response:
    return Response(data={"key_id": key.id, "key_name": key.name, "key_type": key.type, **more})


async def read_key(mount: Mount, request: Request, reference: str) -> Response:
    try:
        authority = await mount.authority()
        key = authority.key(reference)
    except errors.NotFound as error:
        return issuers.missing(error)
    identifier = x509.SubjectKeyIdentifier.from_public_key(authority.private_key_of(key).public_key())
    return _shown_key(key, subject_key_id=identifier.digest.hex(":"))


async def update_key(mount: Mount, request: Request, reference: str) -> Response:
    name = checked_name(request.data, "key")

    def decide(authority: Authority) -> tuple[State, Key]:
        key = replace(authority.key(reference), name=name)
        return state.with_key(authority.state, key), key

    try:
        return _shown_key(await mount.change(decide))
    except errors.NotFound as error:
        return issuers.missing(error)


async def delete_key(mount: Mount, request: Request, reference: str) -> Response:
    def decide(authority: Authority) -> tuple[State, None]:
        present, id = authority.state, authority.key(reference).id
        users = [issuer.id for issuer in present.issuers.values() if issuer.key_id == id]
        if users:
            raise errors.InvalidArgument(f"Failed to Delete Key. Key in Use by Issuer: {', '.join(users)}")
        keys = {other: key for other, key in present.keys.items() if other != id}
        default = "" if id == present.default_key else present.default_key
        return replace(present, keys=keys, default_key=default), None

    with suppress(errors.NotFound):  # a repeated DELETE succeeds, as with Vault
        await mount.change(decide)
    return DONE


async def generate_key(mount: Mount, request: Request, exported: str) -> Response:
    data = request.data
    if exported not in ("internal", "exported"):
        raise errors.InvalidArgument(f"{exported} keys are not possible; internal and exported ones are")
    wanted = kind(fields.text(data, "key_type", "rsa"), fields.integer(data, "key_bits"))
    if wanted.type == "any":
        raise errors.InvalidArgument("unknown key type any; rsa, ec and ed25519 are possible")
    name = checked_name(data, "key")
    chosen_format(data)
    private = await mount.make_key(wanted)
    key = state.new_key(private, mount.new_id(), name)
    await mount.change(lambda authority: (state.with_key(authority.state, key), None))
    if exported == "internal":
        return replace(_shown_key(key), warnings=unused_key_format(data, None))
    return _shown_key(key, **private_key(data, private))


async def read_default_key(mount: Mount, request: Request) -> Response:
    return Response(data={DEFAULT: (await mount.authority()).state.default_key})


async def write_default_key(mount: Mount, request: Request) -> Response:
    reference = fields.text(request.data, DEFAULT, "")
    if reference in ("", DEFAULT):
        raise errors.InvalidArgument("default: the name or id of a key is needed")

    def decide(authority: Authority) -> tuple[State, str]:
        try:
            id = authority.key(reference).id
        except errors.NotFound as error:
            raise errors.InvalidArgument(f"Error resolving key reference: {error}") from None
        return replace(authority.state, default_key=id), id

    return Response(data={DEFAULT: await mount.change(decide)})
