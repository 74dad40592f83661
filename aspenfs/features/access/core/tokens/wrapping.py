"""sys/wrapping: response wrapping, which replaces a response with a token that can fetch it once.

So an intermediary can pass on a secret without seeing it, and the recipient notices if somebody else has
unwrapped it first. The response is stored as a sealed row, named by the token's accessor.
"""

from base64 import b64decode, b64encode
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.request import (
    JSON,
    CallerIdentity,
    SecretLease,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.access.core.tokens.token_rows import Token, descended_from
from aspenfs.features.access.core.tokens.tokens import Tokens
from aspenfs.formats import exact_json
from aspenfs.seams import Clock

_INVALID: Final = "wrapping token is not valid or does not exist"
_OPEN: Final = ("unwrap", "lookup", "rewrap")


class Wrapping:
    """The engine of sys/wrapping. `cover` wraps any response; `forget` must be called with the accessors of
    deleted tokens.
    """

    def __init__(self, storage: EngineStorage, clock: Clock, tokens: Tokens) -> None:
        self._storage = storage
        self._clock = clock
        self._tokens = tokens

    async def cover(
        self, response: SecretsResponse, ttl_s: int, path: str, entity: str = "", makers: Sequence[str] = ()
    ) -> SecretsResponse:
        """Wraps the response to the full path `path` for `ttl_s` seconds. It cannot be unwrapped while the
        entity with the id `entity` is disabled. `makers` are the caller's.

        Returns it unchanged if `ttl_s` is 0, or if it is an error or already wrapped.
        """
        if not ttl_s:
            if path == "sys/wrapping/wrap":
                raise errors.InvalidArgument("endpoint requires response wrapping to be used")
            return response
        if response.errors or response.wrap_info is not None:
            return response
        wrapped = await self._wrap(_packed(response), ttl_s, path, response.auth, entity, makers)
        return replace(wrapped, version=response.version)  # for the audit record

    async def _wrap(
        self, answer: bytes, ttl_s: int, path: str, auth: JSON | None, entity: str, makers: Sequence[str]
    ) -> SecretsResponse:
        wrapper_auth, token, warnings = await self._tokens.create(
            Token(
                accessor="",
                created_ns=0,
                policies=(names.INTERNAL_POLICY,),
                path=path,
                display_name="wrapping",
                ttl_s=ttl_s,
                explicit_max_ttl_s=ttl_s,
                uses=1,
                creator=entity,
                login=descended_from(makers),
            )
        )
        try:
            await self._storage.commit({f"answer/{token.accessor}": answer})
        except errors.AspenError:  # the token has nothing to unwrap, so it is used up
            await self._tokens.wrapper(wrapper_auth["client_token"], take=True)
            raise
        info = {
            "token": wrapper_auth["client_token"],
            "accessor": token.accessor,
            "ttl": token.ttl_s,
            "creation_time": fields.show_time(token.created_ns),
            "creation_path": path,
        }
        if auth is not None:
            info["wrapped_accessor"] = auth["accessor"]
        return SecretsResponse(status=200, wrap_info=info, warnings=warnings)

    async def forget(self, accessors: Sequence[str]) -> None:
        paths = [f"answer/{accessor}" for accessor in accessors]
        stored = [path for path in paths if self._storage.stat(path) is not None]
        for path in stored:
            await self._storage.commit({path: None})

    # --- Engine ---

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        """Handles wrap, unwrap, lookup and rewrap. The last three need only the wrapping token, which may be
        the caller's own.
        """
        if request.path == "wrap":
            return SecretsResponse(data=request.data)  # `AccessCore` wraps it
        if request.path not in _OPEN:
            raise errors.NotFound(f"no handler for this path: sys/wrapping/{request.path}")
        is_write = request.operation in (SecretsOperation.CREATE, SecretsOperation.UPDATE)
        if not is_write and request.path != "lookup":
            raise errors.NotSupported("unsupported operation")
        shown = _shown(request.data, request.caller)
        token = await self._tokens.wrapper(shown, take=request.path != "lookup")
        if token is None:
            raise errors.InvalidArgument(_INVALID)
        if request.path == "lookup":
            return SecretsResponse(
                data={
                    "creation_time": fields.show_time(token.created_ns),
                    "creation_ttl": token.ttl_s,
                    "creation_path": token.path,
                }
            )
        place = f"answer/{token.accessor}"
        entry = await self._storage.get(place)
        if entry is None:
            raise errors.InvalidArgument(_INVALID)
        await self._storage.commit({place: None})
        if request.path == "unwrap":
            response = _unpacked(entry.value)
        else:
            auth = _unpacked(entry.value).auth
            response = await self._wrap(
                entry.value, token.ttl_s, token.path, auth, token.creator, token.makers
            )
        return replace(response, accessor=token.accessor)

    async def exists(self, path: str) -> bool:
        return True

    async def tidy(self, now_ns: int) -> None:
        """Does nothing: `forget` deletes a stored response when its token is deleted."""


def _shown(data: JSON, caller: CallerIdentity) -> str:
    """Returns the wrapping token of a request: its field `token`, or else the token that it was sent with."""
    shown = fields.text(data, "token", "") or caller.shown
    if not shown:
        raise errors.InvalidArgument("missing token")
    return shown


def _packed(response: SecretsResponse) -> bytes:
    values: dict[str, Any] = asdict(response)
    del values["errors"], values["wrap_info"]  # what has them is not wrapped
    del values["version"], values["mount_type"], values["accessor"]  # release 0.2.0 could not unwrap them
    body = values.pop("body")
    try:
        values["body"] = b64encode(body).decode() if body is not None else None
        return exact_json.dumps(values).encode()
    except TypeError, ValueError:
        raise errors.NotSupported("this response cannot be wrapped") from None


def _unpacked(row: bytes) -> SecretsResponse:
    values = exact_json.loads(row)
    body = values.pop("body")
    lease = values.pop("lease")
    return SecretsResponse(
        **values,
        body=b64decode(body) if body is not None else None,
        lease=SecretLease(**lease) if lease is not None else None,
    )
