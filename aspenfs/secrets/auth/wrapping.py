"""sys/wrapping: an answer behind a token that fetches it once.

So a secret can be handed on by somebody who must not see it, and who gets it notices if another one was
faster. The answer is a sealed row, found by the accessor of the token.
"""

import json
from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Final

from aspenfs import errors
from aspenfs.seams import Clock
from aspenfs.secrets import fields
from aspenfs.secrets.auth import names
from aspenfs.secrets.auth.token_rows import Token
from aspenfs.secrets.auth.tokens import Tokens
from aspenfs.secrets.request import JSON, Identity, Lease, Operation, Request, Response
from aspenfs.secrets.storage import Storage

_INVALID: Final = "wrapping token is not valid or does not exist"
_OPEN: Final = ("unwrap", "lookup", "rewrap")


class Wrapping:
    """The engine of sys/wrapping, and `cover`, which wraps any answer. `forget` is to be called with the
    accessors of tokens that are gone."""

    def __init__(self, storage: Storage, clock: Clock, tokens: Tokens) -> None:
        self._storage, self._clock, self._tokens = storage, clock, tokens

    async def cover(self, response: Response, ttl_s: int, path: str) -> Response:
        """`response` to the whole `path`: as it is, or, if the caller wants that, wrapped for `ttl_s`."""
        if not ttl_s:
            if path == "sys/wrapping/wrap":
                raise errors.InvalidArgument("endpoint requires response wrapping to be used")
            return response
        if response.errors or response.wrap_info is not None:
            return response
        return await self._wrap(_packed(response), ttl_s, path, response.auth)

    async def _wrap(self, answer: bytes, ttl_s: int, path: str, auth: JSON | None) -> Response:
        made, token, warnings = await self._tokens.create(
            Token(
                accessor="",
                created_ns=0,
                policies=(names.INTERNAL_POLICY,),
                path=path,
                display_name="wrapping",
                ttl_s=ttl_s,
                explicit_max_ttl_s=ttl_s,
                uses=1,
            )
        )
        try:
            await self._storage.commit({f"answer/{token.accessor}": answer})
        except errors.AspenError:
            await self._tokens.wrapper(made["client_token"], take=True)
            raise
        info = {
            "token": made["client_token"],
            "accessor": token.accessor,
            "ttl": token.ttl_s,
            "creation_time": fields.show_time(token.created_ns),
            "creation_path": path,
        }
        if auth is not None:
            info["wrapped_accessor"] = auth["accessor"]
        return Response(status=200, wrap_info=info, warnings=warnings)

    async def forget(self, accessors: Sequence[str]) -> None:
        gone = [
            path for accessor in accessors if self._storage.stat(path := f"answer/{accessor}") is not None
        ]
        for path in gone:
            await self._storage.commit({path: None})

    # --- Engine ---

    async def handle(self, request: Request) -> Response:
        """To have the token is all that is needed, so it may stand in place of the caller's own."""
        if request.path == "wrap":
            return Response(data=request.data)  # the router covers it
        if request.path not in _OPEN:
            raise errors.NotFound(f"no handler for this path: sys/wrapping/{request.path}")
        if request.operation not in (Operation.CREATE, Operation.UPDATE) and request.path != "lookup":
            raise errors.NotSupported("unsupported operation")
        shown = _shown(request.data, request.caller)
        token = await self._tokens.wrapper(shown, take=request.path != "lookup")
        if token is None:
            raise errors.InvalidArgument(_INVALID)
        if request.path == "lookup":
            return Response(data={
                "creation_time": fields.show_time(token.created_ns),
                "creation_ttl": token.ttl_s,
                "creation_path": token.path,
            })  # fmt: skip
        place = f"answer/{token.accessor}"
        entry = await self._storage.get(place)
        if entry is None:
            raise errors.InvalidArgument(_INVALID)
        await self._storage.commit({place: None})
        if request.path == "unwrap":
            return _unpacked(entry.value)
        return await self._wrap(entry.value, token.ttl_s, token.path, _unpacked(entry.value).auth)

    async def exists(self, path: str) -> bool:
        return True

    async def tidy(self, now_ns: int) -> None:
        """`forget` does it."""


def _shown(data: JSON, caller: Identity) -> str:
    shown = fields.text(data, "token", "") or caller.shown
    if not shown:
        raise errors.InvalidArgument("missing token")
    return shown


def _packed(response: Response) -> bytes:
    values: dict[str, Any] = asdict(response)
    del values["errors"], values["wrap_info"]  # what has them is not wrapped
    del values["version"], values["mount_type"]  # a node of release 0.2.0 could not unwrap them
    body = values.pop("body")
    try:
        return json.dumps({**values, "body": b64encode(body).decode() if body is not None else None}).encode()
    except (TypeError, ValueError):
        raise errors.NotSupported("this answer can not be wrapped") from None


def _unpacked(row: bytes) -> Response:
    values = json.loads(row)
    body, lease = values.pop("body"), values.pop("lease")
    return Response(
        **values,
        body=b64decode(body) if body is not None else None,
        lease=Lease(**lease) if lease is not None else None,
    )
