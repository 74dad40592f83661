"""Request and Response: the one language between engines and those who use them.

Files, `aspen secrets` and Vault's API all make a `Request`; an engine answers with a `Response`. Its shape is
that of Vault's API, so that one engine serves all three. Engines raise `aspenfs.errors`; the HTTP front makes
a status of the class, and Vault's error body of the text:

    InvalidArgument 400    AccessDenied 403    NotFound 404    NotSupported 405    Sealed 503
    TooLarge 413           Conflict 409 (tried again by who can)

Where Vault answers an error with another status, or with data, the engine returns a `Response` that says so.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Protocol

JSON = Mapping[str, Any]
NO_DATA: Final[JSON] = {}


class Operation(StrEnum):
    """What a policy allows; the words are those of Vault's policies."""

    CREATE = "create"  # a write where nothing is yet: the router asks `Engine.exists`
    READ = "read"
    UPDATE = "update"
    PATCH = "patch"
    DELETE = "delete"
    LIST = "list"


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """Who asks. `name` is for audit records and messages: "uid 1000", "token <accessor>".

    `entity` names the same person or program however they come: templates and audit use it. `token` is the
    accessor of the token that was shown, if one was. `metadata`: of that token. `shown`: what was shown as a
    token, for paths that take it as an argument or answer with it. `remote`: the address of who calls by
    network."""

    name: str
    policies: Sequence[str] = ()
    entity: str = ""
    token: str = ""
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)
    shown: str = field(default="", repr=False)
    remote: str = ""


ROOT: Final = Identity(name="root", policies=("root",))


@dataclass(frozen=True, slots=True)
class Request:
    """`path` lies below the engine's mount and neither begins nor ends with '/', but for LIST, where it may
    end with one. `data`: the JSON body, or the query of a request that has none; a body that is not JSON, as
    that of an OCSP request, is `{"body": bytes}`."""

    operation: Operation
    path: str
    data: JSON = field(default_factory=dict)
    caller: Identity = ROOT


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """What ends by itself: `revoke` is a path of the same mount that is updated with `data` when it does.
    `id`: by which sys/leases knows it."""

    duration_s: int
    renewable: bool = False
    revoke: str = ""
    data: JSON = field(default_factory=dict)
    id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """`data` None: there is nothing to say (204). `body` is sent as it is, instead of JSON. `auth`: the token
    that a login made, in Vault's shape. `errors`: an answer that is an error with a status of its own.
    `wrap_info`: with what the answer itself can be fetched. `version`: of the secret that was read or
    written, for the audit trail."""

    data: JSON | None = None
    status: int = 0  # 0: 200 with data, 204 without
    warnings: Sequence[str] = ()
    errors: Sequence[str] = ()
    body: bytes | None = None
    content_type: str = "application/json"
    auth: JSON | None = None
    lease: Lease | None = None
    wrap_info: JSON | None = None
    version: int = 0
    mount_type: str = field(default="", compare=False)  # set by `Core`


DONE: Final = Response()


class Engine(Protocol):
    """One mount of an engine. It keeps nothing between requests that other nodes may change: each request
    reads its rows anew."""

    async def handle(self, request: Request) -> Response:
        """Answers a request that the policies allow."""

    async def exists(self, path: str) -> bool:
        """Whether a write to `path` changes something (UPDATE), or makes it (CREATE)."""

    async def tidy(self, now_ns: int) -> None:
        """Removes what has expired. About once a minute, on one unsealed node of the cluster."""
