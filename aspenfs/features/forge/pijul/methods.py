"""The methods behind `aspen forge channel`, for the sockets and the HTTP API. Only writers may change one."""

from collections.abc import Mapping
from typing import Any, Final

import trio

from aspenfs.features.access.core.request import JSON
from aspenfs.features.forge.core.validation import check_line
from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import Channel, spell
from aspenfs.features.forge.service.requester import Requester, SelfServiceMethod, audited_methods


def _text(given: JSON, field: str) -> str:
    return check_line(field, given.get(field, ""))


def _described(title: str, channel: Channel) -> Mapping[str, Any]:
    return {"channel": title, "changes": len(channel.log), "state": channel.state}


async def _list(requester: Requester, given: JSON) -> list[Mapping[str, Any]]:
    pijul = PijulRepository(requester.find(_text(given, "name")))
    listed = []
    for title in pijul.channel_names():
        if channel := pijul.find_channel(title):
            listed.append(_described(title, channel))
        await trio.lowlevel.checkpoint()
    return listed


async def _create(requester: Requester, given: JSON) -> Mapping[str, Any]:
    pijul = PijulRepository(requester.find(_text(given, "name")))
    forge = requester.service.forge
    source = pijul.channel(_text(given, "source")) if "source" in given else Channel(b"")
    title = _text(given, "channel")
    channel = source._replace(id=forge.new_channel_id())
    await pijul.set_channel(title, channel, requester.author(pijul.repository), is_new=True)
    await forge.store.committed(forge.store.revision)
    return _described(title, channel)


async def _delete(requester: Requester, given: JSON) -> None:
    pijul = PijulRepository(requester.find(_text(given, "name")))
    store = requester.service.forge.store
    pijul.channel(title := _text(given, "channel"))  # raises if there is no such channel
    await pijul.set_channel(title, None, requester.author(pijul.repository))
    await store.committed(store.revision)


async def _unrecord(requester: Requester, given: JSON) -> list[Mapping[str, Any]]:
    pijul = PijulRepository(requester.find(_text(given, "name")))
    store = requester.service.forge.store
    who = requester.author(pijul.repository)
    names = await pijul.unrecord(_text(given, "channel"), _text(given, "change"), who)
    await store.committed(store.revision)
    return [{"change": spell(name), "message": change.message} async for name, change in pijul.walk(names)]


METHODS: Final = audited_methods(
    {
        "forge.channel.list": SelfServiceMethod(_list, "name"),
        "forge.channel.create": SelfServiceMethod(_create, "name channel source", slow=True, audited=True),
        "forge.channel.delete": SelfServiceMethod(_delete, "name channel", slow=True, audited=True),
        "forge.channel.unrecord": SelfServiceMethod(
            _unrecord, "name channel change", slow=True, audited=True
        ),
    }
)
