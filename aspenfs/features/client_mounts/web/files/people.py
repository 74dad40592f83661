"""The list of a visitor's shares, and the forms that do what `aspen share` does, by the same methods."""

import re
from typing import Any

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import Authorizer, CallerCredentials
from aspenfs.features.client_mounts.core.export import check_name
from aspenfs.features.client_mounts.service import shares
from aspenfs.features.client_mounts.service.member.server import ClientServer
from aspenfs.features.client_mounts.service.registry import StoredExport, decide_admission
from aspenfs.features.client_mounts.web.files.filters import address_of
from aspenfs.features.client_mounts.web.files.mount import share_id
from aspenfs.features.site.api import Visit, WebPage, redirect


def may_administer(caller: Authorizer) -> bool:
    return caller.may_sudo(SecretsOperation.UPDATE, shares.POLICY_PATH)


class SharePages:
    def __init__(self, server: ClientServer, visit: Visit, caller: Authorizer) -> None:
        self._server = server
        self._registry = server.registry
        self._visit = visit
        self._caller = caller

    async def _call(self, method: str, **params: Any) -> JSON:
        if (
            method != "share.list" and not self._visit.is_recent
        ):  # a week-old cookie must not give rights away
            raise errors.NotPermitted("nothing was changed, since this needs a recent sign-in")
        by = CallerCredentials(self._visit.token, remote=self._visit.peer.remote)
        return await shares.call(self._server, by, method, params)

    async def _add(self, path: str) -> JSON:
        form = self._visit.form
        who = re.findall(r"[^\s,]+", form.get("who", ""))
        return await self._call("share.add", path=path, who=who, write=form.get("right") == "write")

    # --- /~files ---

    async def answer_list(self) -> WebPage | Response:
        if not self._visit.is_post:
            return await self._list()
        try:
            return await self._create()
        except errors.AspenError as error:
            return (await self._list()).refused(error)

    async def _list(self) -> WebPage:
        subject = self._caller.subject
        rows = []
        for share in await self._registry.shares():
            if decide_admission(subject, share.name).is_allowed:
                writing = await self._registry.decide_writing(subject, share.name)
                rows.append((share.name, writing.is_allowed))
        values = {**self._visit.paged(sorted(rows)), "may_administer": may_administer(self._caller)}
        return WebPage("share_list.html", values | {"is_recent": self._visit.is_recent})

    async def _create(self) -> WebPage | Response:
        self._caller.require(SecretsOperation.UPDATE, shares.POLICY_PATH)  # before a refusal reveals a name
        name = check_name(self._visit.form.get("share_name", "").strip(), "a share")
        if await self._registry.find(name):  # `share.add` would let these people into the existing share
            raise errors.AlreadyExists(f"a share or an export is called {name}: choose another name")
        return await self._after_change(name, await self._add(f"files/{name}"))

    # --- /~files/NAME?tab=people ---

    async def answer_people(self, name: str) -> WebPage | Response:
        visit = self._visit
        if not visit.is_post:
            return await self._people(name)
        self._caller.require(SecretsOperation.UPDATE, shares.POLICY_PATH)
        stored = await self._require(name)
        path = str(stored.export.paths[0])
        try:
            visit.shown.require_unchanged("this share", share=share_id(stored))
            match visit.form.get("action"):
                case "add":
                    result = await self._add(path)
                case "remove" | "read-only" as action:
                    who = [visit.form.get("holder", "")]
                    result = await self._call("share.remove", path=path, who=who, write=action == "read-only")
                case _:
                    raise errors.InvalidArgument("action: must be add, remove or read-only")
        except errors.AspenError as error:
            return (await self._people(name)).refused(error)
        return await self._after_change(name, result)

    async def _require(self, name: str) -> StoredExport:
        stored = await self._registry.find(name)
        if stored is None or not stored.export.is_share:
            raise errors.NotFound("there is no share of this name")
        return stored

    async def _people(self, name: str) -> WebPage:
        self._caller.require(SecretsOperation.READ, shares.POLICY_PATH)
        stored = await self._require(name)
        [described] = (await self._call("share.list", path=str(stored.export.paths[0])))["shares"]
        values = {"share": name, "names": (), "described": described, "share_id": share_id(stored)}
        return WebPage("share_people.html", values | {"is_recent": self._visit.is_recent})

    async def _after_change(self, name: str, result: JSON) -> WebPage | Response:
        if not result["notes"]:
            return redirect(f"{address_of((), name)}?tab=people")
        self._visit.took_effect = True
        self._visit.form.clear()
        return (await self._people(name)).with_warnings(result["notes"])
