"""An engine on real sealed storage, and the words to talk to it."""

import base64
import json
from collections.abc import Mapping, Sequence
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsResponse
from aspenfs.features.secrets.core.transit import TransitEngine
from tests.support.secrets.engines import Bench, ask, bench

ENCRYPTING = ("aes128-gcm96", "aes256-gcm96", "aes256-gcm-siv", "chacha20-poly1305", "xchacha20-poly1305",
              "rsa-2048", "hpke-x25519", "hpke-mlkem768-x25519")  # fmt: skip
SIGNING = ("ed25519", "ecdsa-p256", "ecdsa-p384", "ecdsa-p521", "rsa-2048", "ml-dsa-44", "ml-dsa-65",
           "ml-dsa-87")  # fmt: skip
ALL = (*ENCRYPTING, *(name for name in SIGNING if name != "rsa-2048"), "hmac")


def b64(data: bytes | str) -> str:
    return base64.b64encode(data.encode() if isinstance(data, str) else data).decode()


class Api:
    """`await api("encrypt/a", plaintext=…)` writes, and gives the data of the answer."""

    def __init__(self, place: Bench | None = None, **more: Any) -> None:
        self.place = place or bench()
        self.engine = TransitEngine(self.place.storage, self.place.clock, self.place.entropy, **more)

    async def __call__(self, path: str, /, **data: Any) -> Any:
        return (await self.response(path, **data)).data

    async def response(self, path: str, /, **data: Any) -> SecretsResponse:
        """As the router does it: CREATE where the engine says that nothing is there."""
        operation = "update" if await self.engine.exists(path) else "create"
        return await ask(self.engine, operation, path, data)

    async def read(self, path: str, **data: Any) -> Any:
        return (await ask(self.engine, "read", path, data)).data

    async def refused(self, path: str, message: str, /, **data: Any) -> None:
        """400 with that text, and nothing has changed."""
        before = self.rows()
        with pytest.raises(errors.InvalidArgument, match=message):
            await self(path, **data)
        assert self.rows() == before

    async def encrypt(self, name: str, plaintext: bytes | str, **data: Any) -> str:
        return str((await self(f"encrypt/{name}", plaintext=b64(plaintext), **data))["ciphertext"])

    async def decrypt(self, name: str, ciphertext: str, **data: Any) -> bytes:
        return base64.b64decode((await self(f"decrypt/{name}", ciphertext=ciphertext, **data))["plaintext"])

    def rows(self) -> Sequence[tuple[str, int]]:
        """Each row of the engine with its revision."""
        storage = self.place.storage
        return [(path, stat.revision) for path in storage.walk() if (stat := storage.stat(path))]


def vault_backup(name: str, secret: str, **policy: Any) -> str:
    """What Vault takes for a backup of a key with one version, as made by hand from a key in base64."""
    entry = {"key": secret, "hmac_key": None, "time": "2021-07-08T18:21:51.080371000Z"}
    settings = {
        "name": name,
        "type": 0,
        "keys": {"1": entry},
        "latest_version": 1,
        "min_decryption_version": 1,
        **policy,
    }
    return b64(json.dumps({"policy": settings}))


class Slow:
    """Storage where others get their turn before each commit; `stop_after` commits it fails."""

    def __init__(self, place: Bench) -> None:
        self._storage = place.storage
        self.stop_after = 1_000_000

    def __getattr__(self, name: str) -> Any:
        return getattr(self._storage, name)

    async def commit(
        self, changes: Mapping[str, bytes | None], expected: Mapping[str, int] | None = None
    ) -> int:
        await trio.lowlevel.checkpoint()
        if self.stop_after == 0:
            raise errors.NoQuorum
        self.stop_after -= 1
        return await self._storage.commit(changes, expected)


def slow(place: Bench) -> tuple[Api, Slow]:
    storage = Slow(place)
    api = Api(place)
    api.engine = TransitEngine(storage, place.clock, place.entropy)
    return api, storage
