"""The request and response types between the engines and all their interfaces.

Files, `aspen secrets` and the HTTP API all build a `SecretsRequest`, and an engine returns a
`SecretsResponse`. Both are shaped like Vault's API. Engines raise `aspenfs.errors`; the HTTP layer turns the
class into a status and the text into Vault's error body:

    InvalidArgument 400    AccessDenied 403    NotFound 404    NotSupported 405    Sealed 503
    TooLarge 413           Conflict 409 (the client may retry)

Where Vault reports an error with another status, or with data, the engine returns such a response instead.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final, Protocol, runtime_checkable

JSON = Mapping[str, Any]
NO_DATA: Final[JSON] = {}
# A lineage keeps tokens' accessors only among this many marks of makers. It would grow without end otherwise,
# since a server may replace its own secret ID for ever.
_ACCESSOR_CHARS_SHOWN: Final = 8  # enough to find it in a list of tokens
_MAKERS_MAX: Final = 32


class SecretsOperation(StrEnum):
    """The verb of a request. The values are the capabilities of Vault's policies."""

    CREATE = "create"  # a write where nothing is yet: the router asks `SecretsEngine.exists`
    READ = "read"
    UPDATE = "update"
    PATCH = "patch"
    DELETE = "delete"
    LIST = "list"


@dataclass(frozen=True, slots=True, kw_only=True)
class Person:
    """The entity behind a caller (`identity/people.py`). A local user can have groups without an entity.

    `policies` are those of the entity and its groups. `values` pairs templates, such as
    "identity.entity.metadata.team", with their values. `is_linked`: an alias ties the caller to the entity.
    `is_named`: that entity's name was chosen, not generated. `limit` is set for a caller who only has the
    name of a linked person, or a narrowed token of theirs: it is that person, whose `deny` rules bind this
    caller too.
    """

    id: str = ""
    name: str = ""
    policies: tuple[str, ...] = ()
    values: frozenset[tuple[str, str]] = frozenset()
    is_linked: bool = False
    is_named: bool = False
    is_disabled: bool = False
    limit: Person | None = None

    @property
    def is_narrowed(self) -> bool:
        """Whether the caller is this person, but by a token that lacks their policies."""
        return self.is_linked and self.limit is not None

    def name_for(self, own: str) -> str:
        """Returns the name of a caller whose token or rule has the name `own`, which may be empty.

        An AppRole's own name, which has a ':', does not count: the roles of all mounts share it.
        """
        lacks_own_name = not own or ":" in own
        return self.name if self.is_named or (self.is_linked and lacks_own_name) else own


NOBODY: Final = Person()


@dataclass(frozen=True, slots=True, kw_only=True)
class CallerIdentity:
    """The caller of a request, after authentication.

    `name` is for audit records and messages: "uid 1000", "token <accessor>". `entity` names the same person
    or program across auth methods, for policy templates and audit. `token` is the accessor of the caller's
    token, if any, and `metadata` is that token's. `shown` is the token as it was presented, for paths that
    take it as an argument or return it. `remote` is the address of a network client. `certificates` is the
    chain that it has shown in TLS, as DER with its own first. `policies` are the token's or the user's
    own, which it can pass on; those of `person` count too. `scope` and `maker_policies` narrow a
    personal token. `makers` are the marks of those from whom its token descends, the first one first.
    `made_by` names the first of its token's makers that was not root, for `Writer.made_by`.
    """

    name: str
    policies: Sequence[str] = ()
    entity: str = ""
    display_name: str = ""  # of the token
    token: str = ""
    uid: int | None = None
    gid: int | None = None
    pid: int | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)
    shown: str = field(default="", repr=False)
    remote: str = ""
    certificates: Sequence[bytes] = field(default=(), repr=False)
    person: Person = NOBODY
    scope: Mapping[str, Sequence[str]] = field(default_factory=dict)
    maker_policies: Sequence[str] = ()
    stays_logged_in: bool = False  # see `CallerCredentials`
    created_ns: int = 0  # of its token
    makers: Sequence[str] = ()
    made_by: str = ""
    user_agent: str = ""  # see `CallerCredentials`
    has_chosen_metadata: bool = False  # its token's maker has chosen `metadata`, so that proves nothing

    @property
    def token_name(self) -> str:
        """Its token in words for an operator: the display name and the accessor's start. It is no secret."""
        if not self.shown:
            return ""
        name = self.display_name or self.entity
        return f"{name} ({self.token[:_ACCESSOR_CHARS_SHOWN]})" if self.token else name

    @property
    def marks(self) -> list[str]:
        """The texts by which a revocation finds this caller (`service/holders.py`).

        The first is entity:ID, uid:UID or name:NAME. A caller with a token also has token:ACCESSOR.
        """
        is_inherited = self.entity == "root" and "root" not in self.policies  # root made it for somebody
        own_entity = "" if is_inherited else self.entity
        name = (own_entity or self.display_name).lower()
        if self.person.id:
            holder = f"entity:{self.person.id}"
        elif self.uid is not None:
            holder = f"uid:{self.uid}"
        else:
            holder = f"name:{name}"
        return [holder, f"token:{self.token}"] if self.token else [holder]

    @property
    def lineage(self) -> str:
        """The marks, one a line, whose revocation ends a credential that this caller makes."""
        makers = (
            mark for at, mark in enumerate(self.makers) if at < _MAKERS_MAX or not mark.startswith("token:")
        )
        return "\n".join(dict.fromkeys([*makers, *self.marks]))

    @property
    def is_traced(self) -> bool:
        """Whether the `lineage` of all its token's descendants has that token's accessor."""
        return len(self.lineage.splitlines()) <= _MAKERS_MAX


ROOT: Final = CallerIdentity(name="root", policies=("root",))


@dataclass(frozen=True, slots=True)
class SecretsRequest:
    """A request to one engine.

    `path` is relative to the engine's mount and has no '/' at its ends, except that a LIST may end with one.
    `data` is the JSON body, or the query if there is no body. A body that is not JSON, such as an OCSP
    request, is `{"body": bytes}`. `may_read` returns whether the caller of a read may also read another
    path, in a spelling of `from_root`.
    """

    operation: SecretsOperation
    path: str
    data: JSON = field(default_factory=dict)
    caller: CallerIdentity = ROOT
    may_read: Callable[[str], bool] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretLease:
    """The secret lease of a response. When it ends, `data` is written to the path `revoke` of the same mount.

    `id` identifies it in sys/leases.
    """

    duration_s: int
    renewable: bool = False
    revoke: str = ""
    data: JSON = field(default_factory=dict)
    id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SecretsResponse:
    """An engine's response, in the shape of Vault's API.

    `data` is None if there is no content (204). `body` is sent verbatim instead of JSON. `auth` describes the
    token that a login created. `errors` makes it an error with its own `status`. `wrap_info` describes the
    wrapping token that replaces the real response. `version` is that of the secret read or written,
    `accessor` that of the token created, revoked or unwrapped, `alias_owner` the id of the entity or group
    whose alias was written or deleted, `dropped_ids` are the members that a group loses by new lists or by
    its deletion, and `former_name` is that of a renamed group, all for the audit trail.
    """

    data: JSON | None = None
    status: int = 0  # 0: 200 with data, 204 without
    warnings: Sequence[str] = ()
    errors: Sequence[str] = ()
    body: bytes | None = None
    content_type: str = "application/json"
    auth: JSON | None = None
    lease: SecretLease | None = None
    wrap_info: JSON | None = None
    version: int = 0
    accessor: str = field(default="", compare=False)
    mount_type: str = field(default="", compare=False)  # set by `Core`
    alias_owner: str = field(default="", compare=False)
    dropped_ids: Sequence[str] = field(default=(), compare=False)
    former_name: str = field(default="", compare=False)


DONE: Final = SecretsResponse()


class SecretsEngine(Protocol):
    """The interface of a mounted engine. Each request must see the current rows, since other nodes may change
    them.
    """

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        """Executes a request that has already passed the policy check."""

    async def exists(self, path: str) -> bool:
        """Whether a write to `path` would change an existing object (UPDATE) rather than create one
        (CREATE).
        """

    async def tidy(self, now_ns: int) -> None:
        """Removes expired objects. Called about once a minute, on one unsealed node of the cluster."""


@runtime_checkable
class KeepsUp(Protocol):
    """An engine whose `tidy` also does work that must not wait while the members' clocks disagree."""

    async def keep_up(self, now_ns: int) -> None:
        """Does the part of `tidy` that deletes nothing by age."""


class ExactPath(str):
    """A request's path whose slashes and dots are part of a name, as in a key of `kv/`. It is not cleaned."""


def from_root(mount: str, path: str) -> str:
    """Returns the whole API path for a path below `mount`, or for one that begins with a slash."""
    return path[1:] if path.startswith("/") else f"{mount}/{path}"
