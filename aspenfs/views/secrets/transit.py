"""Transit as files: what is written into a key's `encrypt` comes back encrypted.

    <mount>/<key>/encrypt    any bytes                          ->  vault:v1:…
                  decrypt    vault:v1:…                         ->  the bytes
                  rewrap     vault:v1:…                         ->  the same by the newest version of the key
                  sign       any bytes                          ->  vault:v1:…
                  verify     the signature, a line end, bytes   ->  valid or invalid
                  hmac       any bytes                          ->  vault:v1:…
                  datakey    nothing                            ->  a new key, and the same encrypted, as JSON
                  key        what is known of the key, as JSON; public keys too

Making a directory makes a key of the default type; `aspen secrets write` makes all others.
"""

import base64
import json
import os
import stat
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.secrets.core import Asker
from aspenfs.secrets.request import Operation
from aspenfs.vfs.tree import OpenFile
from aspenfs.views.secrets.exchange import Exchange
from aspenfs.views.secrets.places import Area, Content, Names, Place, Stat, directory, fixed

_INFO: Final = "key"
_PATHS: Final = {
    "decrypt": "decrypt/{}",
    "encrypt": "encrypt/{}",
    "hmac": "hmac/{}",
    "rewrap": "rewrap/{}",
    "sign": "sign/{}",
    "verify": "verify/{}",
    "datakey": "datakey/plaintext/{}",
}


class TransitArea(Area):
    """One mount of transit."""

    def __init__(self, place: Place) -> None:
        self._mount, self._engine = place.mount, place.engine

    async def _ask(self, who: Asker, operation: Operation, path: str, data: Mapping[str, Any]) -> Any:
        response = await who.request(operation, f"{self._mount}/{path}", data)
        assert not response.errors  # only backup and restore return errors; other paths raise
        return response.data

    async def find(self, who: Asker, path: str) -> Stat:
        key, _, name = path.partition("/")
        if not key:
            return directory(listed=who.may(Operation.LIST, f"{self._mount}/keys/"))
        possible = [
            who.may(Operation.UPDATE, f"{self._mount}/{form.format(key)}") for form in _PATHS.values()
        ]
        if not any(possible) and not who.may(Operation.READ, f"{self._mount}/keys/{key}"):
            raise errors.NotFound(path)
        if not await self._engine.exists(f"encrypt/{key}"):
            raise errors.NotFound(path)
        if not name:
            return directory(listed=True)
        if name == _INFO:
            reads = who.may(Operation.READ, f"{self._mount}/keys/{key}")
            return Stat(stat.S_IFREG | (0o400 if reads else 0))
        if name not in _PATHS:
            raise errors.NotFound(path)
        may = who.may(Operation.UPDATE, f"{self._mount}/{_PATHS[name].format(key)}")
        return Stat(stat.S_IFREG | (0o600 if may else 0))

    async def names(self, who: Asker, path: str) -> Names:
        if path:
            return fixed(sorted([*_PATHS, _INFO]))
        try:
            return fixed((await self._ask(who, Operation.LIST, "keys", {}))["keys"])
        except errors.NotFound:
            return fixed(())

    async def make_directory(self, who: Asker, path: str) -> None:
        if "/" in path:
            raise errors.AccessDenied(path)
        if await self._engine.exists(f"encrypt/{path}"):
            raise errors.AlreadyExists(path)
        await self._ask(who, Operation.UPDATE, f"keys/{path}", {})

    async def remove_directory(self, who: Asker, path: str) -> None:
        await self._ask(who, Operation.DELETE, f"keys/{path}", {})

    async def truncate(self, who: Asker, path: str, size: int) -> None:
        """`>` does that first."""

    async def open(self, who: Asker, path: str, flags: int) -> OpenFile:
        key, _, name = path.partition("/")
        if name == _INFO:
            known = await self._ask(who, Operation.READ, f"keys/{key}", {})
            return Content(json.dumps(known, indent=2).encode() + b"\n")
        if flags & os.O_ACCMODE == os.O_WRONLY:
            raise errors.InvalidArgument("the answer comes by the same open file: open it for reading, too")
        ask = partial(self._ask, who, Operation.UPDATE, _PATHS[name].format(key))
        return Exchange(partial(_ANSWERS[name], ask))


Ask = Callable[[Mapping[str, Any]], Awaitable[Any]]


async def _encrypt(ask: Ask, request: bytes) -> bytes:
    return _line((await ask({"plaintext": _encoded(request)}))["ciphertext"])


async def _decrypt(ask: Ask, request: bytes) -> bytes:
    return base64.b64decode((await ask({"ciphertext": _text(request)}))["plaintext"])


async def _rewrap(ask: Ask, request: bytes) -> bytes:
    return _line((await ask({"ciphertext": _text(request)}))["ciphertext"])


async def _sign(ask: Ask, request: bytes) -> bytes:
    return _line((await ask({"input": _encoded(request)}))["signature"])


async def _hmac(ask: Ask, request: bytes) -> bytes:
    return _line((await ask({"input": _encoded(request)}))["hmac"])


async def _verify(ask: Ask, request: bytes) -> bytes:
    signature, _, signed = request.partition(b"\n")
    answer = await ask({"signature": _text(signature), "input": _encoded(signed)})
    return b"valid\n" if answer["valid"] is True else b"invalid\n"


async def _data_key(ask: Ask, request: bytes) -> bytes:
    return json.dumps(await ask({})).encode() + b"\n"


_ANSWERS: Final = {
    "decrypt": _decrypt,
    "encrypt": _encrypt,
    "hmac": _hmac,
    "rewrap": _rewrap,
    "sign": _sign,
    "verify": _verify,
    "datakey": _data_key,
}


def _encoded(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _line(text: str) -> bytes:
    return text.encode() + b"\n"


def _text(data: bytes) -> str:
    return data.decode(errors="replace").strip()
