"""The control methods through which `aspen forge import` stores what it has read from another forge.

Every method takes `name`, the repository. The daemon never contacts the source, and never sees its token.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.features.forge.core.names import HEADS
from aspenfs.features.forge.core.policy import GIT
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.tracker.importer import Importer, SourceEntry, SourceItem
from aspenfs.features.forge.service.context import ForgeService


async def _begin(importer: Importer, call: Call) -> dict[str, Any]:
    params = call.params
    await importer.begin(params["identity"], params["address"], params["last_number"], adopt=params["adopt"])
    former = importer.people()
    for login, name in params["people"].items():
        if former.get(login) != name:
            await importer.remember(login, name)
    for page in importer.stamps():
        await call.item(page)
    return {"former_people": former}


async def _refs(importer: Importer, call: Call) -> dict[str, Any]:
    for name, value in call.params["refs"]:
        await importer.import_ref(name, value, only_new=call.params["only_new"])
    return {}


async def _item(importer: Importer, call: Call) -> dict[str, Any]:
    number, is_new = await importer.import_item(SourceItem(*call.params["item"]))
    return {"number": number, "is_new": is_new}


async def _entries(importer: Importer, call: Call) -> dict[str, Any]:
    for entry in call.params["entries"]:
        await importer.import_entry(call.params["number"], SourceEntry(*entry))
    if "is_draft" in (params := call.params):
        await importer.import_review_state(params["number"], bool(params["is_draft"]), params["reviewers"])
    return {}


async def _finish(importer: Importer, call: Call) -> dict[str, Any]:
    await importer.finish(call.params["number"], call.params["stamp"])
    return {}


async def _stored(importer: Importer, call: Call) -> dict[str, Any]:
    return {"counts": [importer.count_stored(number, keys) for number, keys in call.params["items"]]}


async def _deleted(importer: Importer, call: Call) -> dict[str, Any]:
    params = call.params
    return {
        "comments": await importer.deleted_comments(params["number"], params["keys"], prune=params["prune"])
    }


async def _prune(importer: Importer, call: Call) -> dict[str, Any]:
    for name in call.params.get("refs", ()):
        await importer.prune_ref(name)
    for number in call.params.get("numbers", ()):
        await importer.prune_item(number)
    return {}


async def _settings(service: ForgeService, importer: Importer, call: Call) -> dict[str, Any]:
    repository = importer.repository
    params = call.params

    def local(name: str) -> str:
        if name == "branch":
            return (
                (repository.refs.get(b"HEAD") or b"").removeprefix(SYMBOLIC + HEADS).decode(errors="replace")
            )
        return " ".join(repository.settings.readers) if name == "readers" else repository.settings.description

    async def change(name: str) -> None:
        if name == "readers" and params[name]:  # an import closes a repository, and never opens one
            return
        who = service.people.who(call.uid)
        try:
            if name == "branch":
                await service.forge.import_default_branch(repository, who, params[name])
            else:
                await service.forge.change(params["name"], who, **{name: params[name]})
        except (errors.NotPermitted, errors.InvalidArgument) as error:
            importer.notes.append(f"the new {name} of the repository: {error}")
        else:
            followed.append(name)

    followed: list[str] = []
    for name in sorted(params.keys() & {"readers", "description", "branch"}):
        value = " ".join(params[name]) if name == "readers" else params[name]
        await importer.import_setting(name, value, partial(local, name), partial(change, name))
    return {"followed": followed}


_Method = Callable[[Importer, Call], Awaitable[dict[str, Any]]]


def import_commands(service: ForgeService) -> Mapping[str, Command]:
    async def handle(method: _Method, call: Call) -> dict[str, Any]:
        forge = service.forge
        await forge.store.barrier()
        repository = forge.find(call.params["name"])
        repository.settings.check_kind(GIT)
        importer = Importer(repository, service.people.who(call.uid), forge.clock.time_ns())
        result = await method(importer, call)
        await forge.store.committed(forge.store.revision)
        return result | {"notes": importer.notes, "changed": importer.changed}

    # The steps that bring the content are not audited: there are thousands of them.
    return {
        "forge.import_begin": Command(partial(handle, _begin), audited=True),
        "forge.import_refs": Command(partial(handle, _refs), slow=True),
        "forge.import_item": Command(partial(handle, _item)),
        "forge.import_entries": Command(partial(handle, _entries)),
        "forge.import_finish": Command(partial(handle, _finish), slow=True, audited=True),
        "forge.import_stored": Command(partial(handle, _stored), slow=True),
        "forge.import_deleted": Command(partial(handle, _deleted), audited=True),
        "forge.import_prune": Command(partial(handle, _prune), slow=True, audited=True),
        "forge.import_settings": Command(partial(handle, partial(_settings, service)), audited=True),
    }
