"""The control methods through which `aspen forge import` stores what it has read from another forge.

Every method takes `name`, the repository. The daemon never contacts the source, and never sees its token.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from aspenfs.control.command import Call, Command
from aspenfs.features.forge.core.tracker.importer import Importer, SourceEntry, SourceItem
from aspenfs.features.forge.service.context import ForgeService


async def _begin(importer: Importer, call: Call) -> dict[str, Any]:
    given = call.params
    await importer.begin(given["identity"], given["address"], given["last_number"], adopt=given["adopt"])
    former = importer.people()
    for login, name in given["people"].items():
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
    return {}


async def _finish(importer: Importer, call: Call) -> dict[str, Any]:
    await importer.finish(call.params["number"], call.params["stamp"])
    return {}


_Method = Callable[[Importer, Call], Awaitable[dict[str, Any]]]
_METHODS: Final[Mapping[str, _Method]] = {
    "begin": _begin, "refs": _refs, "item": _item, "entries": _entries, "finish": _finish,
}  # fmt: skip


def import_commands(service: ForgeService) -> Mapping[str, Command]:
    async def handle(method: _Method, call: Call) -> dict[str, Any]:
        forge = service.forge
        await forge.store.barrier()
        importer = Importer(
            forge.find(call.params["name"]), service.people.who(call.uid), forge.clock.time_ns()
        )
        result = await method(importer, call)
        await forge.store.committed(forge.store.revision)
        return result | {"notes": importer.notes, "changed": importer.changed}

    return {f"forge.import_{name}": Command(partial(handle, method)) for name, method in _METHODS.items()}
