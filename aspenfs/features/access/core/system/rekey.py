"""sys/rekey and sys/generate-root: operations that are authorized by key shares instead of a token.

At most one attempt of each kind is in progress, on the node where it was started. Shares are passed on to the
key process. Each attempt has a nonce, so that a share cannot go to another attempt than the intended one.
"""

import base64
from collections.abc import Callable, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import DONE, JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.schema import no_route
from aspenfs.features.access.core.seal.keyring import KEY_BYTES, check_shares, read_share
from aspenfs.features.access.core.seal.share_sets import ShareSet
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.features.access.core.tokens.token_rows import TOKEN_CHARACTERS
from aspenfs.features.access.core.unsealed import UnsealedCore
from aspenfs.seams import Entropy

_WRITES: Final = (SecretsOperation.CREATE, SecretsOperation.UPDATE)
OTP_CHARACTERS: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
VAULT_OTP_LENGTH: Final = 28  # scripts make one of this length without reading `otp_length`
_BOTH_OPEN: Final = (
    "the cluster has not confirmed the last step: the new key shares unseal the secrets, and the former "
    "ones may still do so; keep both sets until the new shares have unsealed a host"
)


class RekeyHandler:
    """Handles the requests of rekeying and of root token generation, and holds the attempts in progress."""

    def __init__(self, seal: Seal, entropy: Entropy, opened: Callable[[], UnsealedCore]) -> None:
        self._seal = seal
        self._entropy = entropy
        self._opened = opened
        # The attempts in progress, with the field names of Vault's answers: `n` is the number of new shares,
        # `t` their threshold, and `progress` the number of shares submitted so far.
        self._rekey: dict[str, Any] | None = None
        self._verification: dict[str, Any] | None = None  # of a rekey whose new shares are handed out
        self._root: dict[str, Any] | None = None

    def _nonce(self) -> str:
        text = self._entropy.random_bytes(16).hex()
        return "-".join((text[:8], text[8:12], text[12:16], text[16:20], text[20:]))

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        """Handles a request to one of `routes.KEY_SHARE_ROUTES`."""
        operation = request.operation
        data = request.data
        match request.path:
            case "rekey/init":
                return await self._begin_rekey(operation, data)
            case "rekey/update":
                return await self._update_rekey(data)
            case "rekey/verify":
                return await self._verify(operation, data)
            case "generate-root/attempt":
                return await self._begin_root(operation, data)
            case "generate-root/update":
                return await self._update_root(data)
        raise no_route(f"sys/{request.path}")

    async def _offer(self, kind: str, attempt: dict[str, Any] | None, data: JSON) -> bytes | None:
        """Adds a key share to the attempt.

        Once the threshold is reached, it returns the `ShareSet.root` of these shares, and before that None.
        """
        attempt = _require_attempt(kind, attempt, data)
        share = whole_share(fields.text(data, "key"))
        attempt["progress"] = 0  # stays 0 if `prove` raises, because wrong shares are forgotten
        attempt["progress"], root = await self._seal.prove(kind, share)
        # The progress is 0 again once there are enough shares.
        return None if attempt["progress"] else root

    # --- new shares ---

    async def _begin_rekey(self, operation: SecretsOperation, data: JSON) -> SecretsResponse:
        """Handles rekey/init: a write begins an attempt, a read shows it, and a deletion cancels it."""
        seal = self._seal
        if operation is SecretsOperation.DELETE:
            if self._rekey is not None and fields.text(data, "nonce", ""):
                _require_attempt("rekey", self._rekey, data)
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
            self._rekey = {
                "nonce": self._nonce(),
                "n": shares,
                "t": threshold,
                "progress": 0,
                "verification_required": fields.boolean(data, "require_verification"),
            }
        return self._show_rekey()

    def _show_rekey(self) -> SecretsResponse:
        attempt = self._rekey or {"nonce": "", "n": 0, "t": 0, "progress": 0, "verification_required": False}
        data = {
            "started": self._rekey is not None,
            **attempt,
            "required": self._seal.needed().threshold,
            "pgp_fingerprints": None,
            "backup": False,
        }
        if self._verification:
            data["verification_nonce"] = self._verification["nonce"]
        return SecretsResponse(data=data)

    async def _update_rekey(self, data: JSON) -> SecretsResponse:
        """Handles rekey/update, which takes one of the present shares.

        With the last one, it makes the new shares and returns them. They replace the former ones at once, or
        only after `_verify` if the attempt requires that.
        """
        if self._verification is not None:
            raise errors.InvalidArgument("rekey operation already finished; verification must be performed")
        attempt = _require_attempt("rekey", self._rekey, data)
        proven = await self._offer("rekey", attempt, data)
        if proven is None:
            return self._show_rekey()
        shares, new_set = await self._seal.share_anew(attempt["n"], attempt["t"])
        if self._rekey is not attempt or self._verification is not None:
            raise errors.Conflict("another request has finished or cancelled this rekey")
        answer = {
            "complete": True,
            "nonce": attempt["nonce"],
            "pgp_fingerprints": None,
            "backup": False,
            "verification_required": attempt["verification_required"],
        }
        if attempt["verification_required"]:
            self._verification = {"nonce": self._nonce(), "progress": 0, "proven": proven, "new": new_set}
            return shares_response(shares, {**answer, "verification_nonce": self._verification["nonce"]})
        self._rekey = None
        return shares_response(shares, answer, await self._replace(proven, new_set, is_shown=False))

    async def _replace(self, proven: bytes, new: ShareSet, *, is_shown: bool) -> Sequence[str]:
        """Makes the share set `new` current in place of `proven`, and returns the response's warnings."""
        try:
            is_confirmed = await self._seal.sets.replace(proven, new, is_shown=is_shown)
            return () if is_confirmed else (_BOTH_OPEN,)
        except (errors.NoQuorum, errors.OutcomeUnknown) as error:
            raise type(error)(f"{error}; the former key shares still unseal the secrets: try again") from None

    async def _verify(self, operation: SecretsOperation, data: JSON) -> SecretsResponse:
        """Handles rekey/verify, where the holders submit the new shares to confirm that they have them.

        Until that succeeds, the old shares remain valid and the new ones unseal nothing.
        """
        attempt = self._verification
        keys = self._seal.keys
        kind = "rekey verification"
        if attempt is None:
            raise errors.InvalidArgument(f"no {kind} in progress")
        new: ShareSet = attempt["new"]
        if operation is SecretsOperation.DELETE:
            attempt.update(nonce=self._nonce(), progress=0)
            await keys.ask("give_up", kind)
        elif operation in _WRITES:
            _require_attempt(kind, attempt, data)
            share = whole_share(fields.text(data, "key"))
            attempt["progress"] = 0  # stays 0 if `prove` raises, as in `_offer`
            attempt["progress"] = await keys.ask("prove", kind, share, new.threshold, new.root)
            if not attempt["progress"]:
                warnings = await self._replace(attempt["proven"], new, is_shown=True)
                if self._verification is attempt:
                    self._rekey = self._verification = None
                return _response_with_warnings({"nonce": attempt["nonce"], "complete": True}, warnings)
        return SecretsResponse(
            data={
                "started": True,
                "nonce": attempt["nonce"],
                "n": new.shares,
                "t": new.threshold,
                "progress": attempt["progress"],
            }
        )

    async def undo_rekey(self, request: SecretsRequest) -> SecretsResponse:
        """Restores the previous shares, given in `keys`, after a rekey whose response was lost.

        It works on a sealed node too. Vault has no such path.
        """
        former = self._seal.sets.former
        if former is None:
            raise errors.InvalidArgument(
                "there is no rekey to undo: the new key shares have been verified or used, so the former "
                "ones are void"
            )
        if request.operation in _WRITES:
            shares = [read_share(text) for text in fields.texts(request.data, "keys")]
            await self._seal.keys.ask("check_set", shares, former.root)
            await self._seal.sets.undo(former)
        return SecretsResponse(data={"required": former.threshold, "complete": request.operation in _WRITES})

    # --- a new root token ---

    async def _begin_root(self, operation: SecretsOperation, data: JSON) -> SecretsResponse:
        """Handles generate-root/attempt. The token will be encrypted with `otp`, a one-time password."""
        seal = self._seal
        if operation is SecretsOperation.DELETE:
            self._root = None
            await seal.keys.ask("give_up", "generate-root")
            return DONE
        otp = ""
        length = TOKEN_CHARACTERS
        if operation in _WRITES:
            if self._root is not None:
                raise errors.InvalidArgument("root generation already in progress")
            callers_otp = fields.text(data, "otp", "")
            otp = callers_otp or self._password(length)
            if not otp.isascii():
                raise errors.InvalidArgument("otp: only ASCII characters are allowed")
            if len(otp) not in (length, VAULT_OTP_LENGTH):
                raise errors.InvalidArgument(
                    f"otp: must have {length} or {VAULT_OTP_LENGTH} characters, not {len(otp)}"
                )
            self._root = {"nonce": self._nonce(), "otp": otp, "progress": 0}
            otp = "" if callers_otp else otp  # only a generated one is sent back
        return self._show_root("", otp)

    def _show_root(self, token: str, otp: str = "") -> SecretsResponse:
        attempt = self._root or {"nonce": "", "progress": 0}
        return SecretsResponse(
            data={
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
            }
        )

    def _password(self, length: int) -> str:
        """Returns `length` random letters and digits. Bytes that would cause modulo bias are skipped."""
        count = len(OTP_CHARACTERS)
        password = ""
        while len(password) < length:
            password += "".join(
                OTP_CHARACTERS[byte % count]
                for byte in self._entropy.random_bytes(length)
                if byte < 256 - 256 % count
            )
        return password[:length]

    async def _update_root(self, data: JSON) -> SecretsResponse:
        """Handles generate-root/update, which takes one share. With the last one, it creates the token."""
        attempt = _require_attempt("generate-root", self._root, data)
        if await self._offer("generate-root", attempt, data) is None:
            return self._show_root("")
        if self._root is not attempt:
            raise errors.Conflict("another request has finished or cancelled this root generation")
        self._root = None
        # The token is as long as the one-time password, with which it is combined by XOR.
        token = await self._opened().root_token("hvs." + self._password(len(attempt["otp"]) - len("hvs.")))
        mixed = bytes(byte ^ pad for byte, pad in zip(token.encode(), attempt["otp"].encode(), strict=True))
        response = self._show_root(base64.b64encode(mixed, padded=False).decode())
        return SecretsResponse(data={**(response.data or {}), "nonce": attempt["nonce"], "started": True})


def _require_attempt(kind: str, attempt: dict[str, Any] | None, data: JSON) -> dict[str, Any]:
    """Returns `attempt`. Raises InvalidArgument if there is none, or if the request has another nonce."""
    if attempt is None:
        raise errors.InvalidArgument(f"no {kind} in progress")
    if fields.text(data, "nonce") != attempt["nonce"]:
        raise errors.InvalidArgument(
            f"incorrect nonce supplied; nonce for this {kind} operation is different"
        )
    return attempt


def shares_response(shares: Sequence[bytes], data: JSON, warnings: Sequence[str] = ()) -> SecretsResponse:
    """Returns a response with new key shares, in hexadecimal and base64, besides `data`."""
    encoded = [base64.b64encode(share).decode() for share in shares]
    return _response_with_warnings(
        {"keys": [share.hex() for share in shares], "keys_base64": encoded, **data}, warnings
    )


def _response_with_warnings(data: JSON, warnings: Sequence[str]) -> SecretsResponse:
    """Returns a response that repeats its warnings in the data, because over HTTP it has no envelope."""
    return SecretsResponse(data={**data, "warnings": list(warnings)} if warnings else data, warnings=warnings)


def whole_share(text: str) -> bytes:
    """Decodes a key share like `read_share`, and raises InvalidArgument if its length is wrong.

    A truncated share would invalidate the shares submitted so far.
    """
    share = read_share(text)
    if len(share) not in (KEY_BYTES, KEY_BYTES + 1):  # a single share is the key itself
        raise errors.InvalidArgument(
            f"key: a key share must be {KEY_BYTES} or {KEY_BYTES + 1} bytes long, not {len(share)}: copy "
            "all of it"
        )
    return share
