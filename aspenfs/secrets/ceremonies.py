"""sys/rekey and sys/generate-root: what the holders of the shares do together, without any token.

One attempt of each kind at a time, on the node where it was begun; shares go to the process with the keys. A
nonce names the attempt, so that nobody gives a share to another one than he thinks.
"""

import base64
import binascii
from collections.abc import Callable, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Entropy
from aspenfs.secrets import fields
from aspenfs.secrets.auth.token_rows import TOKEN_CHARACTERS
from aspenfs.secrets.keyring import KEY_BYTES, check_shares
from aspenfs.secrets.opened import Opened
from aspenfs.secrets.request import DONE, JSON, Operation, Request, Response
from aspenfs.secrets.schema import no_route
from aspenfs.secrets.seal import Seal
from aspenfs.secrets.share_sets import ShareSet

_WRITES: Final = (Operation.CREATE, Operation.UPDATE)
OTP_CHARACTERS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
VAULT_OTP_LENGTH: Final = 28  # scripts make one of this length without reading `otp_length`
_BOTH_OPEN: Final = (
    "the cluster has not confirmed the last step: the new shares open the secrets, and the former ones may "
    "still do so; keep both sets until the new shares have unsealed a host"
)


class Ceremonies:
    def __init__(self, seal: Seal, entropy: Entropy, opened: Callable[[], Opened]) -> None:
        self._seal, self._entropy, self._opened = seal, entropy, opened
        self._rekey: dict[str, Any] | None = None
        self._verification: dict[str, Any] | None = None  # of a rekey whose new shares are handed out
        self._root: dict[str, Any] | None = None

    def _nonce(self) -> str:
        text = self._entropy.random_bytes(16).hex()
        return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))

    async def handle(self, request: Request) -> Response:
        """Answers one of `routes.CEREMONIES`."""
        operation, data = request.operation, request.data
        match request.path:
            case "rekey/init":
                return await self._begin_rekey(operation, data)
            case "rekey/update":
                return await self._go_on_rekey(data)
            case "rekey/verify":
                return await self._verify(operation, data)
            case "generate-root/attempt":
                return await self._begin_root(operation, data)
            case "generate-root/update":
                return await self._go_on_root(data)
        raise no_route(f"sys/{request.path}")

    async def _offer(self, kind: str, attempt: dict[str, Any] | None, data: JSON) -> bytes | None:
        """Takes a share for an attempt. With the last one that is needed: the root of their set."""
        attempt = _named(kind, attempt, data)
        share, attempt["progress"] = whole_share(fields.text(data, "key")), 0  # wrong shares are forgotten
        attempt["progress"], root = await self._seal.prove(kind, share)
        return None if attempt["progress"] else root

    # --- new shares ---

    async def _begin_rekey(self, operation: Operation, data: JSON) -> Response:
        seal = self._seal
        if operation is Operation.DELETE:
            if self._rekey is not None and fields.text(data, "nonce", ""):
                _named("rekey", self._rekey, data)
            self._rekey = self._verification = None
            for purpose in ("rekey", "rekey verification"):
                await seal.keys.ask("give_up", purpose)
            return DONE
        if operation in _WRITES:
            if self._rekey is not None:
                raise errors.InvalidArgument("rekey already in progress")
            shares = fields.integer(data, "secret_shares", 5)
            threshold = fields.integer(data, "secret_threshold", 3)
            check_shares(shares, threshold)
            self._rekey = {"nonce": self._nonce(), "n": shares, "t": threshold, "progress": 0,
                           "verification_required": fields.boolean(data, "require_verification")}  # fmt: skip
        return Response(data={
            "started": self._rekey is not None,
            **(self._rekey or {"nonce": "", "n": 0, "t": 0, "progress": 0, "verification_required": False}),
            "required": seal.needed().threshold,
            "pgp_fingerprints": None,
            "backup": False,
            **({"verification_nonce": self._verification["nonce"]} if self._verification else {}),
        })  # fmt: skip

    async def _go_on_rekey(self, data: JSON) -> Response:
        if self._verification is not None:
            raise errors.InvalidArgument("rekey operation already finished; verification must be performed")
        attempt = _named("rekey", self._rekey, data)
        proven = await self._offer("rekey", attempt, data)
        if proven is None:
            return await self._begin_rekey(Operation.READ, {})
        parts, new = await self._seal.share_anew(attempt["n"], attempt["t"])
        if self._rekey is not attempt or self._verification is not None:
            raise errors.Conflict("another request has ended this rekey")
        answer = {"complete": True, "nonce": attempt["nonce"], "pgp_fingerprints": None, "backup": False,
                  "verification_required": attempt["verification_required"]}  # fmt: skip
        if attempt["verification_required"]:
            self._verification = {"nonce": self._nonce(), "progress": 0, "proven": proven, "new": new}
            return hand_out(parts, {**answer, "verification_nonce": self._verification["nonce"]})
        self._rekey = None
        return hand_out(parts, answer, await self._replace(proven, new, is_shown=False))

    async def _replace(self, proven: bytes, new: ShareSet, *, is_shown: bool) -> Sequence[str]:
        """`ShareSets.replace`; the warnings for the answer."""
        try:
            return () if await self._seal.sets.replace(proven, new, is_shown=is_shown) else (_BOTH_OPEN,)
        except (errors.NoQuorum, errors.OutcomeUnknown) as error:
            raise type(error)(f"{error}; the former shares still open the secrets: try again") from None

    async def _verify(self, operation: Operation, data: JSON) -> Response:
        """The new shares are shown back; until then the former ones stay, and the new ones open nothing."""
        attempt, keys, kind = self._verification, self._seal.keys, "rekey verification"
        if attempt is None:
            raise errors.InvalidArgument(f"no {kind} in progress")
        new: ShareSet = attempt["new"]
        if operation is Operation.DELETE:
            attempt.update(nonce=self._nonce(), progress=0)
            await keys.ask("give_up", kind)
        elif operation in _WRITES:
            _named(kind, attempt, data)
            share, attempt["progress"] = whole_share(fields.text(data, "key")), 0
            attempt["progress"] = await keys.ask("prove", kind, share, new.threshold, new.root)
            if not attempt["progress"]:
                warnings = await self._replace(attempt["proven"], new, is_shown=True)
                if self._verification is attempt:
                    self._rekey = self._verification = None
                return _warned({"nonce": attempt["nonce"], "complete": True}, warnings)
        return Response(data={"started": True, "nonce": attempt["nonce"], "n": new.shares, "t": new.threshold,
                              "progress": attempt["progress"]})  # fmt: skip

    async def undo_rekey(self, request: Request) -> Response:
        """Puts the former shares back, given as `keys`, after a rekey whose answer was lost. It works on a
        sealed node too. Vault has no such path."""
        former = self._seal.sets.former
        if former is None:
            raise errors.InvalidArgument(
                "there is no rekey to undo: the new shares have been verified or used, so the former ones "
                "are void"
            )
        if request.operation in _WRITES:
            shares = [read_share(text) for text in fields.texts(request.data, "keys")]
            await self._seal.keys.ask("check_set", shares, former.root)
            await self._seal.sets.undo(former)
        return Response(data={"required": former.threshold, "complete": request.operation in _WRITES})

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
            if len(otp) not in (length, VAULT_OTP_LENGTH):
                raise errors.InvalidArgument(
                    f"otp: has {len(otp)} characters, and not {length} or {VAULT_OTP_LENGTH}"
                )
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
        attempt = _named("generate-root", self._root, data)
        if await self._offer("generate-root", attempt, data) is None:
            return self._show_root("")
        if self._root is not attempt:
            raise errors.Conflict("another request has ended this root generation")
        self._root = None
        token = await self._opened().root_token("hvs." + self._password(len(attempt["otp"]) - len("hvs.")))
        mixed = bytes(one ^ other for one, other in zip(token.encode(), attempt["otp"].encode(), strict=True))
        response = self._show_root(base64.b64encode(mixed).decode().rstrip("="))
        return Response(data={**(response.data or {}), "nonce": attempt["nonce"], "started": True})


def _named(kind: str, attempt: dict[str, Any] | None, data: JSON) -> dict[str, Any]:
    """The attempt, if it is the one that the request names."""
    if attempt is None:
        raise errors.InvalidArgument(f"no {kind} in progress")
    if fields.text(data, "nonce") != attempt["nonce"]:
        raise errors.InvalidArgument(
            f"incorrect nonce supplied; nonce for this {kind} operation is another one"
        )
    return attempt


def hand_out(shares: Sequence[bytes], data: JSON, warnings: Sequence[str] = ()) -> Response:
    """The answer with new shares."""
    encoded = [base64.b64encode(share).decode() for share in shares]
    return _warned({"keys": [share.hex() for share in shares], "keys_base64": encoded, **data}, warnings)


def _warned(data: JSON, warnings: Sequence[str]) -> Response:
    """Over HTTP these answers have no envelope, so the warnings are in the data too."""
    return Response(data={**data, "warnings": list(warnings)} if warnings else data, warnings=warnings)


def whole_share(text: str) -> bytes:
    """`read_share`, but refuses text of another length, which would spoil the shares given so far."""
    share = read_share(text)
    if len(share) not in (KEY_BYTES, KEY_BYTES + 1):  # a single share is the key itself
        raise errors.InvalidArgument(
            f"key: has {len(share)} bytes, and a share has {KEY_BYTES} or {KEY_BYTES + 1}: copy all of it"
        )
    return share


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
