"""A transit mount as files: write a request to an open file, then read the result from the same descriptor.

    <mount>/<key>/encrypt    any bytes                          ->  vault:v1:…
                  decrypt    vault:v1:…                         ->  the bytes
                  rewrap     vault:v1:…                         ->  the same with the newest key version
                  sign       any bytes                          ->  vault:v1:…
                  verify     the signature, a newline, bytes    ->  valid or invalid
                  hmac       any bytes                          ->  vault:v1:…
                  datakey    nothing                            ->  a new key, plain and encrypted, as JSON
                  key        the key's properties and public keys, as JSON

mkdir creates a key of the default type; other types need `aspen secrets write`.
"""

import base64
import json
import os
import stat
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.core.transit.keys import KEYS
from aspenfs.features.secrets.tree.engine_view import (
    EngineView,
    NamePager,
    ViewContext,
    ViewStat,
    directory,
    fixed_names,
)
from aspenfs.features.secrets.tree.request_files import ExchangeFile
from aspenfs.vfs.bytes_file import FrozenFile
from aspenfs.vfs.tree import OpenFile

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


class TransitView(EngineView):
    """Shows one transit mount: a directory for each key, with a file for each operation."""

    def __init__(self, place: ViewContext) -> None:
        self._mount = place.mount
        self._engine = place.engine
        self._storage = place.storage

    async def _ask(
        self, authorizer: Authorizer, operation: SecretsOperation, path: str, data: Mapping[str, Any]
    ) -> Any:
        response = await authorizer.request(operation, f"{self._mount}/{path}", data)
        assert not response.errors  # only backup and restore return errors; other paths raise
        return response.data

    @override
    async def find(self, authorizer: Authorizer, path: str) -> ViewStat:
        return (await self._find(authorizer, path))._replace(is_cacheable=True)

    async def _find(self, authorizer: Authorizer, path: str) -> ViewStat:
        key, _, name = path.partition("/")
        if not key:
            return directory(listed=authorizer.may(SecretsOperation.LIST, f"{self._mount}/keys/"))
        possible = [
            authorizer.may(SecretsOperation.UPDATE, f"{self._mount}/{form.format(key)}")
            for form in _PATHS.values()
        ]
        if not any(possible) and not authorizer.may(SecretsOperation.READ, f"{self._mount}/keys/{key}"):
            raise errors.NotFound(path)
        if not await self._engine.exists(f"encrypt/{key}"):
            raise errors.NotFound(path)
        if not name:
            return directory(listed=True)
        if name == _INFO:
            reads = authorizer.may(SecretsOperation.READ, f"{self._mount}/keys/{key}")
            row = self._storage.stat(KEYS + key) if reads else None
            return ViewStat(stat.S_IFREG | (0o400 if reads else 0), version=row.revision if row else 0)
        if name not in _PATHS:
            raise errors.NotFound(path)
        may = authorizer.may(SecretsOperation.UPDATE, f"{self._mount}/{_PATHS[name].format(key)}")
        return ViewStat(stat.S_IFREG | (0o600 if may else 0))

    @override
    async def names(self, authorizer: Authorizer, path: str) -> NamePager:
        if path:
            return fixed_names(sorted([*_PATHS, _INFO]))
        try:
            return fixed_names((await self._ask(authorizer, SecretsOperation.LIST, "keys", {}))["keys"])
        except errors.NotFound:
            return fixed_names(())

    @override
    async def make_directory(self, authorizer: Authorizer, path: str) -> None:
        if "/" in path:
            raise errors.AccessDenied(path)
        if await self._engine.exists(f"encrypt/{path}"):
            raise errors.AlreadyExists(path)
        await self._ask(authorizer, SecretsOperation.UPDATE, f"keys/{path}", {})

    @override
    async def remove_directory(self, authorizer: Authorizer, path: str) -> None:
        await self._ask(authorizer, SecretsOperation.DELETE, f"keys/{path}", {})

    @override
    async def truncate(self, authorizer: Authorizer, path: str, size: int) -> None:
        """Does nothing, so that a shell's `>`, which truncates first, works."""

    @override
    async def open(self, authorizer: Authorizer, path: str, flags: int) -> OpenFile:
        key, _, name = path.partition("/")
        if name == _INFO:
            known = await self._ask(authorizer, SecretsOperation.READ, f"keys/{key}", {})
            return FrozenFile(json.dumps(known, indent=2).encode() + b"\n")
        if flags & os.O_ACCMODE == os.O_WRONLY:
            raise errors.InvalidArgument(
                "the file must be opened for both reading and writing, because the response is read from it"
            )
        ask = partial(self._ask, authorizer, SecretsOperation.UPDATE, _PATHS[name].format(key))
        return ExchangeFile(partial(_ANSWERS[name], ask))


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
