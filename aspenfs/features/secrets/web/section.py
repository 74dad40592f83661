"""Adds /secrets and /keys to the site, and routes their requests. A folder's address ends with a slash."""

from collections.abc import Callable
from functools import partial
from typing import Final

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.kv.api import KVTree
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.web import folders, readers, versions
from aspenfs.features.secrets.web.addresses import address_of, name_in
from aspenfs.features.secrets.web.editor import EditorPage
from aspenfs.features.secrets.web.fields import FieldsPage
from aspenfs.features.secrets.web.keys import KeyPage
from aspenfs.features.secrets.web.places import KeyPlace, SecretPlace
from aspenfs.features.site.api import Site, SiteSection, Visit, WebPage, redirect

_PACKAGE: Final = "aspenfs.features.secrets.web"


def add_to(site: Site, core: AccessCore, tree: KVTree, mountpoint: Callable[[], str]) -> None:
    def has_mounts(authorizer: Authorizer) -> bool:
        return bool(_mounts(core, authorizer))

    secrets = partial(_secrets, site, core, mountpoint)
    keys = partial(_keys, site, core, tree)
    site.add(SiteSection("secrets", "Secrets", _PACKAGE, secrets, shows=has_mounts, rank=30, is_private=True))
    site.add(
        SiteSection(
            "keys", "Keys", _PACKAGE, keys, shows=lambda authorizer: authorizer.may_reach("keys"), rank=40
        )
    )


def _mounts(core: AccessCore, authorizer: Authorizer) -> list[str]:
    return sorted(
        mount.path
        for mount in core.opened().mounts.known
        if mount.type == "kv" and authorizer.may_reach(mount.path)
    )


def _request_for(path: str, located: tuple[EngineMount, str] | None) -> tuple[SecretsOperation, str]:
    """Returns the request of Vault's API that the page of a secret or folder stands for."""
    is_folder = path.endswith("/")
    if located and located[0].type == "kv" and located[0].options.get("version") != "1":
        mount, name = located
        path = f"{mount.path}/{'metadata' if is_folder else 'data'}/{name}"
    return SecretsOperation.LIST if is_folder else SecretsOperation.READ, path


async def _secrets(
    site: Site, core: AccessCore, mountpoint: Callable[[], str], visit: Visit
) -> WebPage | Response:
    authorizer = await site.admit(visit)
    path = name_in(visit.request.scope["raw_path"])
    mounts = core.opened().mounts
    located = await mounts.find(path)
    usable = _mounts(core, authorizer)
    if located is None or located[0].path not in usable:
        below = [f"{mount}/" for mount in usable if mount.startswith(path)]
        if path and not below:
            authorizer.audit_refusal(*_request_for(path, located))
            raise errors.NotPermitted("nothing at this path is shared with you")
        if len(below) == 1:
            return redirect(address_of(below[0], "secrets"))
        return WebPage("secret_mounts.html", visit.paged(below))
    engine_mount, name = located
    place = SecretPlace(authorizer, engine_mount.path, name, mounts.engine(engine_mount))
    # A week-old cookie must not reveal, share or replace a secret. The editor refuses it by itself, since it
    # must show the typed text again.
    is_editor = not place.is_folder and visit.query.get("tab") in ("edit", "paste")
    if visit.is_post and not visit.is_recent and not is_editor:
        return await site.sign_in_again(visit)
    if visit.query.get("tab") == "access":
        return await readers.answer(site, visit, place, mountpoint(), core)
    if place.is_folder:
        return await folders.answer(visit, place)
    match visit.query.get("tab"):
        case "versions" if place.has_versions:
            return await versions.answer(visit, place)
        case "edit" | "paste":
            return await EditorPage(visit, place).answer()
    return await FieldsPage(visit, place).answer()


async def _keys(site: Site, core: AccessCore, tree: KVTree, visit: Visit) -> WebPage | Response:
    authorizer = await site.admit(visit)
    raw = visit.request.scope["raw_path"]
    place = KeyPlace(authorizer, name_in(raw), PlainKeys(core.store, core.clock), core.store)
    if not place.name or raw.endswith(b"/"):  # a key, too, can end with a slash
        return await folders.answer(visit, place)
    return await KeyPage(visit, place, tree).answer()
