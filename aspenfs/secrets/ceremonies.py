"""sys/rekey and sys/generate-root: what the holders of the shares do together, without any token.

One attempt of each kind at a time, on the node where it was begun; shares go to the process with the keys. A
nonce names the attempt, so that nobody gives a share to another one than he thinks.
"""

import base64
import binascii
from collections.abc import Callable
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Entropy
from aspenfs.secrets import fields
from aspenfs.secrets.auth.token_rows import TOKEN_CHARACTERS
from aspenfs.secrets.keyring import check_shares
from aspenfs.secrets.opened import Opened
from aspenfs.secrets.request import DONE, JSON, Operation, Request, Response
from aspenfs.secrets.seal import Seal

_WRITES: Final = (Operation.CREATE, Operation.UPDATE)
OTP_CHARACTERS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"


class Ceremonies:
    def __init__(self, seal: Seal, entropy: Entropy, opened: Callable[[], Opened]) -> None:
        self._seal, self._entropy, self._opened = seal, entropy, opened
        self._rekey: dict[str, Any] | None = None
        self._root: dict[str, Any] | None = None

    def _nonce(self) -> str:
        text = self._entropy.random_bytes(16).hex()
        return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))

    async def handle(self, request: Request) -> Response:
        operation, data = request.operation, request.data
        match request.path:
            case "rekey/init":
                return await self._begin_rekey(operation, data)
            case "rekey/update" if operation in _WRITES:
                return await self._go_on_rekey(data)
            case "generate-root/attempt":
                return await self._begin_root(operation, data)
            case "generate-root/update" if operation in _WRITES:
                return await self._go_on_root(data)
        raise errors.NotFound(f"no handler for route 'sys/{request.path}'")

    async def _offer(self, kind: str, attempt: dict[str, Any] | None, data: JSON) -> int:
        """Takes a share for an attempt; how many are waiting."""
        if attempt is None:
            raise errors.InvalidArgument(f"no {kind} in progress")
        if fields.text(data, "nonce") != attempt["nonce"]:
            raise errors.InvalidArgument(
                f"incorrect nonce supplied; nonce for this {kind} operation is another one"
            )
        attempt["progress"] = await self._seal.prove(kind, read_share(fields.text(data, "key")))
        return int(attempt["progress"])

    # --- new shares ---

    async def _begin_rekey(self, operation: Operation, data: JSON) -> Response:
        seal = self._seal
        if operation is Operation.DELETE:
            self._rekey = None
            await seal.keys.ask("give_up", "rekey")
            return DONE
        if operation in _WRITES:
            if self._rekey is not None:
                raise errors.InvalidArgument("rekey already in progress")
            shares = fields.integer(data, "secret_shares", 5)
            threshold = fields.integer(data, "secret_threshold", 3)
            check_shares(shares, threshold)
            self._rekey = {"nonce": self._nonce(), "n": shares, "t": threshold, "progress": 0}
        return Response(data={
            "started": self._rekey is not None,
            **(self._rekey or {"nonce": "", "n": 0, "t": 0, "progress": 0}),
            "required": seal.needed().threshold,
            "pgp_fingerprints": None,
            "backup": False,
            "verification_required": False,
        })  # fmt: skip

    async def _go_on_rekey(self, data: JSON) -> Response:
        if await self._offer("rekey", self._rekey, data):
            return await self._begin_rekey(Operation.READ, {})
        assert self._rekey is not None
        attempt, self._rekey = self._rekey, None
        parts = await self._seal.share_anew(attempt["n"], attempt["t"])
        return Response(data={
            "complete": True,
            "nonce": attempt["nonce"],
            "keys": [part.hex() for part in parts],
            "keys_base64": [base64.b64encode(part).decode() for part in parts],
            "pgp_fingerprints": None,
            "backup": False,
            "verification_required": False,
        })  # fmt: skip

    # --- a new root token ---

    async def _begin_root(self, operation: Operation, data: JSON) -> Response:
        seal = self._seal
        if operation is Operation.DELETE:
            self._root = None
            await seal.keys.ask("give_up", "generate-root")
            return DONE
        otp, length = "", TOKEN_CHARACTERS
        if operation in _WRITES:
            if self._root is not None:
                raise errors.InvalidArgument("root generation already in progress")
            given = fields.text(data, "otp", "")
            otp = given or self._password(length)
            if not otp.isascii():
                raise errors.InvalidArgument("otp: only ASCII characters are possible")
            if len(otp) != length:
                raise errors.InvalidArgument(f"otp: has {len(otp)} characters, and not {length}")
            self._root = {"nonce": self._nonce(), "otp": otp, "progress": 0}
            otp = "" if given else otp
        return self._show_root("", otp)

    def _show_root(self, token: str, otp: str = "") -> Response:
        attempt = self._root or {"nonce": "", "progress": 0}
        return Response(data={
            "started": self._root is not None,
            "nonce": attempt["nonce"],
            "progress": attempt["progress"],
            "required": self._seal.needed().threshold,
            "complete": bool(token),
            "encoded_token": token,
            "encoded_root_token": token,
            "otp": otp,
            "otp_length": TOKEN_CHARACTERS,
            "pgp_fingerprint": "",
        })  # fmt: skip

    def _password(self, length: int) -> str:
        """Each character alike: bytes beyond the last whole round are passed over."""
        count, found = len(OTP_CHARACTERS), ""
        while len(found) < length:
            found += "".join(OTP_CHARACTERS[byte % count] for byte in self._entropy.random_bytes(length)
                             if byte < 256 - 256 % count)  # fmt: skip
        return found[:length]

    async def _go_on_root(self, data: JSON) -> Response:
        if await self._offer("generate-root", self._root, data):
            return self._show_root("")
        assert self._root is not None
        attempt, self._root = self._root, None
        token = await self._opened().root_token()
        mixed = bytes(one ^ other for one, other in zip(token.encode(), attempt["otp"].encode(), strict=True))
        response = self._show_root(base64.b64encode(mixed).decode().rstrip("="))
        return Response(data={**(response.data or {}), "nonce": attempt["nonce"], "started": True})


def read_share(text: str) -> bytes:
    """A share as people paste it: hexadecimal or base64, with white space, quotes or a BOM around it."""
    text = "".join(text.split()).strip("\ufeff\"'“”")
    try:
        return bytes.fromhex(text)
    except ValueError:
        pass
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        raise errors.InvalidArgument("'key' must be a valid hex or base64 string") from None
