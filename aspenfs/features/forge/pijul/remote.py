"""Answers Pijul's client, by HTTP at /forge/NAME/.pijul and on an SSH session. Both have the same requests:

    id          the id of a channel
    state       a position, the state after it, and the state of tags, which is always empty; or `-`
    changelist  a line POSITION.NAME.STATE for each change from a position on, and an empty line
    change      the file of a change
    apply       pushes one change
    identities  the names of authors' keys, of which the forge has none

By HTTP each is a field of the query. By SSH each is a line, and only the exit status acknowledges a push.
"""

import json
import re
import weakref
from base64 import b32encode
from collections.abc import Awaitable, Callable, Hashable
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.pijul import change_file
from aspenfs.features.forge.pijul.channels import PijulRepository
from aspenfs.features.forge.pijul.records import MAIN, Channel, read_name, spell, state_of
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.features.forge.web.ssh.session import SshSession
from aspenfs.limits import KIB
from aspenfs.lru import Lru
from aspenfs.web.connection import HttpConnection
from aspenfs.web.downloads import send_range
from aspenfs.web.worker import client_of

COMMAND: Final = re.compile(r"^pijul protocol --version 3 --repository ")
_NEEDS_ENGINE: Final = "the forge does not support archives or partial clones: clone the whole channel"
_LINE_BYTES_MAX: Final = 16 * KIB
_PIECE_BYTES: Final = 128 * KIB  # in memory for each download
_LINES_A_STEP: Final = 64  # some milliseconds
_LISTINGS_KEPT: Final = 4096


def _name(text: str) -> bytes:
    if (name := read_name(text)) is None:
        raise errors.InvalidArgument(f"invalid change hash: {text[:60]!r}")
    return name


def _number(text: str) -> int:
    if not re.fullmatch("[0-9]{1,20}", text):
        raise errors.InvalidArgument(f"not a number: {text[:60]!r}")
    return int(text)


def _id(channel: Channel) -> bytes:
    return b32encode(channel.id, padded=False)


def _state(channel: Channel, position: str) -> bytes:
    wanted = _number(position) if position else max(channel.log.values(), default=0)
    for at, _, product in channel.products():
        if at == wanted:
            return f"{at} {state_of(product)} {state_of(1)}\n".encode()
    return b"-\n"


async def _changelist(channel: Channel, start: str) -> bytes:
    first = _number(start)
    lines = []
    for position, name, product in channel.products():
        if position >= first:
            lines.append(f"{position}.{spell(name)}.{state_of(product)}\n")
            if not len(lines) % _LINES_A_STEP:
                await trio.lowlevel.checkpoint()
    return "".join(lines).encode() + b"\n"


async def _push(
    visitor: Visitor,
    pijul: PijulRepository,
    title: str,
    name: str,
    receive: Callable[[int], Awaitable[bytes]],
) -> None:
    who = visitor.pusher(pijul.repository)
    confirm = partial(visitor.confirm, pijul.repository, pushes=True)
    await pijul.push(title, _name(name), receive, who, visitor.service.forge.clock.time_ns(), confirm)


class HttpRemote:
    """The handler of /forge/NAME/.pijul. The client prints only the body of a refused push or list.

    Unless its user has written `--to-channel NAME:NAME`, the client lists the channel NAME and then pushes
    without naming one, which means `main`. So such a push is accepted only if there is no other channel,
    or if its caller has last listed `main` on the same connection.
    """

    def __init__(self) -> None:
        self._listed = Lru[Hashable, str](_LISTINGS_KEPT)  # the last listed channel, by user and connection

    async def answer(self, exchange: HttpExchange, visitor: Visitor, repository: Repository) -> None:
        pijul = PijulRepository(repository)
        query = exchange.request.query_params
        client = (repository.id, visitor.who.name, visitor.who.token)
        title = query.get("channel", MAIN)
        status = 200
        body = b""
        connection = client_of(exchange.request.scope)
        if exchange.request.scope["method"] == "POST":
            visitor.pusher(repository)
            connection.expect_bulk()
            title = query.get("to_channel") or self._unnamed_channel(pijul, client, connection)
            await _push(visitor, pijul, title, query.get("apply", ""), exchange.read)
        elif "archive" in query or query.keys() <= {"channel"}:
            raise errors.NotSupported(_NEEDS_ENGINE)
        elif "change" in query:
            return await _answer_change(exchange, pijul, _name(query["change"]))
        elif "identities" in query:
            body = b'{"id": [], "rev": 0}'
        elif "id" in query:  # the client takes an empty one for a missing channel
            body = _id(channel) if (channel := pijul.find_channel(title)) else b""
        elif "state" in query:
            body = _state(pijul.channel(title), query["state"])
        elif "changelist" not in query:
            raise errors.NotSupported("the forge does not support this Pijul request")
        elif "path" in query:
            status = 501
            body = json.dumps({"PathNotFound": {"path": _NEEDS_ENGINE}}).encode()
        elif (channel := pijul.find_channel(title)) is None:
            missing = {"channel": title, "url": repository.settings.name}
            status = 404
            body = json.dumps({"ChannelNotFound": missing}).encode()
        else:
            self._listed.keep((client, weakref.ref(connection)), title)
            body = await _changelist(channel, query["changelist"])
        await exchange.begin("text/plain; charset=utf-8", status)
        await exchange.end(body)

    def _unnamed_channel(self, pijul: PijulRepository, client: Hashable, connection: HttpConnection) -> str:
        """Returns `main` for a push that names no channel. Raises InvalidArgument if another may be meant."""
        title = self._listed.get((client, weakref.ref(connection))) or "NAME"
        if title == MAIN or pijul.channel_names() == [MAIN]:
            return MAIN
        raise errors.InvalidArgument(
            f"over HTTPS, name the channel twice: pijul push --to-channel {title}:{title}"
        )


async def _answer_change(exchange: HttpExchange, pijul: PijulRepository, name: bytes) -> None:
    """Sends a change's file by HTTP.

    It reads the last piece first: the client repeats a broken answer for ever, but stops at an error.
    """
    change = pijul.change(name)
    read = partial(pijul.read, change.digests)
    tail_offset = max(change.size - _PIECE_BYTES, 0)
    tail = await read(tail_offset, change.size - tail_offset)
    await exchange.begin("application/octet-stream", 200, (b"content-length", b"%d" % change.size))
    await send_range(read, range(tail_offset), _PIECE_BYTES, exchange.write)
    await exchange.end(tail)


async def converse(session: SshSession, visitor: Visitor, repository: Repository) -> None:
    """Answers the lines of an SSH session until the client ends it. The first refusal ends it too."""
    pijul = PijulRepository(repository)
    while line := await session.read_line(_LINE_BYTES_MAX):
        words = line.decode(errors="replace").split()
        if words[:1] in (["id"], ["state"], ["changelist"]):
            await repository.store.barrier()
            await visitor.confirm(repository)
        match words:
            case ["id", title]:
                await session.write(_id(pijul.channel(title)) + b"\n")
            case ["state", title, *position]:
                await session.write(_state(pijul.channel(title), " ".join(position)))
            case ["changelist", title, start]:
                await session.write(await _changelist(pijul.channel(title), start))
            case ["change" | "partial", name]:
                await _send_change(session, pijul, _name(name))
            case ["apply", title, name, size]:
                await repository.store.barrier()
                await _push(visitor, pijul, title, name, _Body(session, _number(size)).read)
            case ["identities", *_]:
                await session.write(b"\n\n")
            case ["pushsig", *_]:
                pass  # a signature that only Pijul's own hosting service keeps
            case ["archive" | "changelist", *_]:
                raise errors.NotSupported(_NEEDS_ENGINE)
            case _:
                raise errors.NotSupported(f"the forge does not support this Pijul request: {line[:40]!r}")


async def _send_change(session: SshSession, pijul: PijulRepository, name: bytes) -> None:
    """Sends a change's length and file by SSH.

    The length goes in one write with the first piece: the client fails if a packet ends within it.
    """
    change = pijul.change(name)
    read = partial(pijul.read, change.digests)
    first_size = min(change.size, _PIECE_BYTES)
    await session.write(change.size.to_bytes(8) + await read(0, first_size))
    await send_range(read, range(first_size, change.size), _PIECE_BYTES, session.write)


class _Body:
    """The `size` bytes that follow a line."""

    def __init__(self, session: SshSession, size: int) -> None:
        change_file.check_size(size)
        self._session = session
        self._left = size

    async def read(self, size: int) -> bytes:
        data = await self._session.read(min(size, self._left))
        self._left -= len(data)
        return data
