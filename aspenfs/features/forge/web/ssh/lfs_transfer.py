"""`git-lfs-transfer`: objects and locks of Git LFS over SSH alone (git-lfs, ssh_adapter.md).

A message is a line, arguments `key=value`, after a delimiter more lines or an object's bytes, and a flush.
The rules and the statuses are those of the HTTP API in `web/smart/lfs.py`.

The older `git-lfs-authenticate` would need an HTTP address, a trusted certificate and a token besides.

The transfer protocol has no error for one object of a batch. With `download`, git-lfs would prune its own
copy of a missing object, and with `noop` a fetch would succeed without it. So it gets an action that has
expired. git-lfs fetches the other objects and asks again, and a repeated batch of only missing objects gets
status 404.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.web.envelope import status_of
from aspenfs.features.forge.core import pkt_line
from aspenfs.features.forge.core.lfs import locks
from aspenfs.features.forge.core.lfs.pointers import Pointer, check_pointer
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.lfs import receive
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.forge.web.smart import lfs
from aspenfs.features.forge.web.smart.exchange import reason
from aspenfs.features.forge.web.ssh.session import SshSession
from aspenfs.limits import CHUNK_BYTES_MAX, HTTP_SMALL_BODY_BYTES
from aspenfs.web.downloads import send_range

_DELIMITER: Final = b"0001"
_EXPIRED: Final = " expires-at=2000-01-01T00:00:00Z"  # for a missing object; the docstring above says why


async def transfer(session: SshSession, visitor: Visitor, repository: Repository, operation: str) -> None:
    if operation not in ("upload", "download"):
        raise errors.InvalidArgument("the operation must be upload or download")
    await _Transfer(session, repository, operation).run()


async def authenticate(session: SshSession, visitor: Visitor, repository: Repository, operation: str) -> None:
    """Refuses `git-lfs-authenticate`. git-lfs runs it after any refusal of a transfer, and prints only this
    command's error, so it has to pass the same checks.
    """
    raise errors.NotSupported(
        "Git LFS over SSH needs git-lfs 3.0 or newer. An older one needs a token, and: "
        f"git config lfs.url https://HOST:PORT/forge/{repository.settings.name}.git/info/lfs"
    )


class _Transfer:
    def __init__(self, session: SshSession, repository: Repository, operation: str) -> None:
        self._session = session
        self._repository = repository
        self._operation = operation
        self._mark = pkt_line.FLUSH  # what has ended the last section of the request; empty within a section
        self._buffer = bytearray()
        self._missing: set[str] = set()  # the oids of the last batch that the repository lacks

    async def run(self) -> None:
        await self._session.write(_lines(["version=1", "locking"]) + pkt_line.FLUSH)
        while await self._session.peek(1):
            self._mark = b""
            command, *arguments = await self._read_lines() or [""]
            verb, _, word = command.partition(" ")
            try:
                answer = await self._answer(verb, word, dict(pair.partition("=")[::2] for pair in arguments))
            except errors.Closed, errors.ProtocolError:
                raise
            except errors.AspenError as error:
                answer = _message(status_of(error), {}, [reason(error)])
            self._buffer.clear()
            while self._mark != pkt_line.FLUSH:  # git-lfs reads nothing before it has sent all
                await self._packet()
            await self._session.write(answer)
            if verb == "quit":
                return

    async def _answer(self, verb: str, word: str, given: Mapping[str, str]) -> bytes:
        """Runs a request, and returns the rest of its answer."""
        if verb == "quit":
            return _message(200)
        if verb == "version":
            return (
                _message(200, {}, []) if word == "1" else _message(400, {}, ["only version 1 is supported"])
            )
        visitor = await self._session.visitor()
        repository = self._repository
        repository.settings.check_exists()
        if not visitor.may_read(repository):
            raise errors.NotFound("you may not read this repository any more")
        match verb:
            case "batch":
                return await self._batch(visitor, given)
            case "get-object":
                return await self._send_object(_pointer(word, given.get("size", "")))
            case "put-object":
                lfs.pusher(visitor, repository)
                pointer = _pointer(word, given.get("size", ""))
                clock = visitor.service.forge.clock
                try:
                    async with visitor.lasting(repository, pushes=True):
                        await receive(repository, pointer, self._read_data, clock)
                except errors.NotPermitted as error:  # perhaps within a packet, so the session has to end
                    raise errors.Closed(str(error)) from None
                answer = _message(200, {}, [])
            case "verify-object":
                if repository.lfs.open(_pointer(word, given.get("size", ""))) is None:
                    raise lfs.missing_error(repository, word)
                return _message(200)
            case "list-lock" | "list-locks":
                return self._list_locks(visitor, given)
            case "lock":
                status, result = await lfs.create_lock(given, visitor, repository)
                answer = _message(
                    status, _fields(result["lock"]), [result["message"]] if status > 201 else None
                )
            case "unlock":  # git-lfs does not pass --force on
                lock = await locks.unlock(repository, word, visitor.changer(repository), force=True)
                answer = _message(200, _fields(lfs.describe_lock(lock)))
            case _:
                raise errors.InvalidArgument(f"git-lfs-transfer has no command {verb[:40]!r}")
        await repository.store.committed(repository.store.revision)
        return answer

    async def _batch(self, visitor: Visitor, given: Mapping[str, str]) -> bytes:
        repository = self._repository
        answers = []
        if given.get("hash-algo", "sha256") != "sha256":
            raise errors.Conflict("hash-algo: only sha256 is supported")
        if self._operation == "upload":
            lfs.pusher(visitor, repository)
        missing = set()
        for line in await self._read_lines():
            oid, size, *_ = *line.split(" "), ""
            pointer = _pointer(oid, size)
            action = self._operation
            try:
                if not await lfs.needs_transfer(repository, action, pointer._asdict()):
                    action = "noop"
            except errors.NotFound:
                missing.add(oid)
                action += _EXPIRED
            answers.append(f"{oid} {size} {action}")
        is_all_missing = missing and len(missing) == len(answers)
        if is_all_missing and missing <= self._missing:  # git-lfs asks again after the expired actions
            raise lfs.missing_error(repository, min(missing))
        self._missing = missing
        return _message(200, {"hash-algo": "sha256"}, answers)

    async def _send_object(self, pointer: Pointer) -> bytes:
        if (content := self._repository.lfs.open(pointer)) is None:
            raise lfs.missing_error(self._repository, pointer.oid)
        await self._session.write(_lines(["status 200", f"size={pointer.size}"]) + _DELIMITER)
        try:
            write = self._session.write
            span = range(pointer.size)
            await send_range(
                content.read, span, CHUNK_BYTES_MAX, lambda data: write(pkt_line.band(b"", data))
            )
        except errors.AspenError as error:  # the status is sent, so the session has to end
            raise errors.Closed(str(error)) from None
        return pkt_line.FLUSH

    def _list_locks(self, visitor: Visitor, given: Mapping[str, str]) -> bytes:
        listing = lfs.list_locks(given, self._repository)
        lines = []
        who = visitor.who
        for lock in listing["locks"]:
            fields = _fields(lock)
            identity = fields.pop("id")
            held = locks.of_id(self._repository, identity)
            is_own = held is not None and locks.is_held_by(held, who)
            lines += [f"lock {identity}", *(f"{name} {identity} {value}" for name, value in fields.items())]
            lines.append(f"owner {identity} {'ours' if is_own else 'theirs'}")
        arguments = {"next-cursor": listing["next_cursor"]} if "next_cursor" in listing else {}
        return _message(200, arguments, lines)

    # --- reading a request; ProtocolError ends the session ---

    async def _packet(self) -> bytes:
        """Returns the data of the next pkt-line, and sets `_mark`."""
        head = await self._session.read(pkt_line.HEAD_BYTES)
        self._mark = head if head in (pkt_line.FLUSH, _DELIMITER) else b""
        with suppress(errors.InvalidArgument):
            size = pkt_line.data_size(head)
            data = await self._session.read(size)
            if len(data) == size:
                return data
        raise errors.ProtocolError("malformed git-lfs-transfer request")

    async def _read_lines(self) -> list[str]:
        """Returns the lines up to the next delimiter or flush."""
        lines = list[str]()
        bytes_left = HTTP_SMALL_BODY_BYTES
        while self._mark != pkt_line.FLUSH and (data := await self._packet()):
            bytes_left -= len(data) + pkt_line.HEAD_BYTES
            if bytes_left < 0:
                raise errors.ProtocolError(
                    f"the request is too long (limit {HTTP_SMALL_BODY_BYTES} bytes): "
                    "lower lfs.transfer.batchSize"
                )
            lines.append(data.decode(errors="replace").removesuffix("\n"))
        await trio.lowlevel.checkpoint()
        return lines

    async def _read_data(self, size: int) -> bytes:
        while len(self._buffer) < size and self._mark != pkt_line.FLUSH:
            self._buffer += await self._packet()
        return self._buffer.take_bytes(min(size, len(self._buffer)))


def _pointer(oid: str, size: str) -> Pointer:
    return check_pointer(oid, int(size) if size.isdecimal() and len(size) < 20 else None)


def _fields(lock: lfs.Json) -> dict[str, str]:
    owner = lock["owner"]["name"]
    return {"id": lock["id"], "path": lock["path"], "locked-at": lock["locked_at"], "ownername": owner}


def _lines(lines: Iterable[str]) -> bytes:
    return b"".join(pkt_line.line(f"{line}\n".encode()) for line in lines)


def _message(status: int, arguments: Mapping[str, str] = {}, lines: Iterable[str] | None = None) -> bytes:
    head = _lines([f"status {status}", *(f"{name}={value}" for name, value in arguments.items())])
    return head + (b"" if lines is None else _DELIMITER + _lines(lines)) + pkt_line.FLUSH
