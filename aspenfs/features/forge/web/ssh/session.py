"""One connection from `cli/git_shell.py`: the client's key, its command, and its three streams."""

import base64
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.ssh_keys import fingerprint_of
from aspenfs.features.forge.service import ssh_certificates
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.ssh_socket import SshSettings
from aspenfs.features.forge.web import authentication
from aspenfs.limits import KIB

HELLO_BYTES_MAX: Final = 32 * KIB  # a certificate and a command
HELLO_S: Final = 10
SILENT_S: Final = 3600  # git says nothing while it runs a pre-push hook, or indexes a pack
SEND_S: Final = 120  # for the client to read one piece
_PIECE_BYTES: Final = 256 * KIB
_VERSION: Final = "1"
_EXIT, _STDOUT, _STDERR = range(3)


class SshSession:
    """Reading and writing raise Closed if the client has gone, or takes too long. Call `begin` first."""

    def __init__(self, service: ForgeService, settings: SshSettings, stream: trio.abc.Stream) -> None:
        self.service = service
        self.settings = settings
        self._stream = stream
        self.is_lookup = False  # sshd asks about a key that nobody has proved to have yet
        self.key = b""  # or certificate, in SSH's wire format
        self.remote = self.protocol = self.command = ""
        self._buffer = bytearray()
        self._is_broken = False

    async def begin(self) -> None:
        """Reads the relay's first message. Raises InvalidArgument, TooLarge or Closed."""
        with trio.move_on_after(HELLO_S):
            if (size := int.from_bytes(await self.read(4))) > HELLO_BYTES_MAX:
                raise errors.TooLarge("the SSH command and key exceed the size limit")
            fields = (await self.read(size)).decode(errors="replace").split("\0")
            if len(fields) != 6 or fields[0] != _VERSION:
                raise errors.InvalidArgument(
                    "this host's daemon runs another release: run `aspen restart` on it"
                )
            _, verb, key, connection, self.protocol, self.command = fields
            self.is_lookup, self.remote = verb == "lookup", connection.partition(" ")[0]
            try:
                self.key = base64.b64decode(key, validate=True)
            except ValueError:
                raise errors.InvalidArgument("the key is not valid base64") from None
            return
        raise errors.Closed("timed out waiting for the relay's request")

    @property
    def key_type(self) -> str:
        return self.key[4 : 4 + int.from_bytes(self.key[:4])].decode(errors="replace")

    async def certified(self) -> ssh_certificates.CertifiedEntity | None:
        """Returns the holder of the client's certificate, or None for a plain key. Raises like `verify`."""
        if not self.key_type.endswith(ssh_certificates.SUFFIX):
            return None
        return await ssh_certificates.verify(self.service, self.settings.authority, self.key_type, self.key)

    async def visitor(self) -> authentication.Visitor:
        """Identifies the client anew, as each request over HTTP does. Raises like `identify`."""
        if self.key_type.endswith(ssh_certificates.SUFFIX):
            await self.service.forge.store.barrier()
        return replace(
            await self._identify(is_repeated=False), again=partial(self._identify, is_repeated=True)
        )

    async def _identify(self, *, is_repeated: bool) -> authentication.Visitor:
        if (holder := await self.certified()) is None:
            return await authentication.identify_key(
                self.service, fingerprint_of(self.key), self.remote, is_repeated=is_repeated
            )
        visitor = await authentication.identify_entity(
            self.service, holder.name, holder.proof, self.remote, is_repeated=is_repeated
        )
        if visitor.authorizer is None or visitor.authorizer.identity.person.id != holder.id:
            raise errors.AccessDenied("the entity of this certificate was renamed just now: try again")
        return visitor

    # --- the client's input ---

    async def peek(self, size: int) -> bytes:
        """Returns the next `size` bytes, or fewer at the end, and leaves them to be read."""
        while len(self._buffer) < size and (piece := await self._receive()):
            self._buffer += piece
        return bytes(self._buffer[:size])

    async def read(self, size: int) -> bytes:
        """Returns the next `size` bytes, or fewer at the end."""
        data = await self.peek(size)
        del self._buffer[:size]
        return data

    async def read_line(self, bytes_max: int) -> bytes:
        """Returns the next line with its newline, or what is left at the end. Raises TooLarge."""
        while not (size := self._buffer.find(b"\n", 0, bytes_max) + 1):
            if (known := len(self._buffer)) >= bytes_max:
                raise errors.TooLarge(f"a line cannot be longer than {bytes_max} bytes")
            if len(await self.peek(known + 1)) == known:
                return await self.read(known)
        return await self.read(size)

    async def read_some(self) -> bytes:
        """Returns the bytes that have arrived, waiting for at least one; b"" at the end."""
        return await (self.read(len(self._buffer)) if self._buffer else self._receive())

    async def _receive(self) -> bytes:
        try:
            with trio.fail_after(SILENT_S):
                return bytes(await self._stream.receive_some(_PIECE_BYTES))
        except trio.BrokenResourceError, trio.TooSlowError:
            raise errors.Closed("the client disconnected, or stopped sending") from None

    # --- its output; one task at a time may write ---

    async def write(self, data: bytes) -> None:
        for at in range(0, len(data), _PIECE_BYTES):
            piece = data[at : at + _PIECE_BYTES]
            await self._send(_STDOUT, len(piece), piece)

    async def say(self, line: str) -> None:
        """Prints a line on the client's stderr."""
        data = f"{line}\n".encode()
        await self._send(_STDERR, len(data), data)

    async def exit(self, code: int) -> None:
        await self._send(_EXIT, code, b"")

    async def _send(self, channel: int, number: int, data: bytes) -> None:
        if self._is_broken:
            raise errors.Closed("the client disconnected")
        self._is_broken = True  # it stays so if only a part of the frame is sent
        try:
            with trio.fail_after(SEND_S):
                await self._stream.send_all(bytes([channel]) + number.to_bytes(4) + data)
        except trio.BrokenResourceError, trio.TooSlowError:
            raise errors.Closed("the client disconnected, or stopped reading") from None
        self._is_broken = False
