"""Defines what an auth method gives to the frame of all logins (`logins.py`), and what it gets from it.

To add a method, write one module and add one line to `METHODS` in `methods.py`. `approle.py` is the example.

1. List its routes as `ApiRoute`s below `auth/TYPE/`. A route with `is_login=True` needs no token and goes
   to `AuthMethod.login`. One with `is_open=True` needs no token and goes to `handle`, like all others. The
   failures of both count against the caller's rate (`failed_logins.py`). Neither may write a row before the
   caller has proved something.
2. Derive its role or user from `TokenParameters`, add `TOKEN_FIELDS` to that route's fields, parse them with
   `role_fields.changed`, and call `TokenParameters.check` before storing them.
3. Implement `AuthMethod`. `login` returns a `Login`, or raises `LoginRefusal`. The caller's address is
   `request.caller.remote`, and its TLS certificates are `request.caller.certificates`.
4. Describe it in an `AuthMethodType`, whose `make` gets a `MethodContext` with the storage and the ports.

The frame checks the address against `token_bound_cidrs`, finds the identity, creates the token within the
limits of the mount, and writes the audit record.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.features.access.core.executor import Executor, run_inline
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.mounts import EngineMount, MountTable, Tuning
from aspenfs.features.access.core.request import CallerIdentity, SecretsEngine, SecretsRequest
from aspenfs.features.access.core.schema import ApiRoute, Fields
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.seams import Clock, Entropy

TOKEN_FIELDS: Final = Fields(
    "token_bound_cidrs token_explicit_max_ttl token_max_ttl token_no_default_policy token_num_uses "
    "token_period token_policies token_ttl token_type"
)
_TYPES: Final = ("default", "service", "batch", "default-service", "default-batch")


@dataclass(frozen=True, slots=True, kw_only=True)
class TokenParameters:
    """What a role or a user says about its tokens. The fields have Vault's names; times are in seconds."""

    token_policies: Sequence[str] = ()
    token_ttl: int = 0
    token_max_ttl: int = 0
    token_explicit_max_ttl: int = 0
    token_period: int = 0
    token_num_uses: int = 0
    token_no_default_policy: bool = False
    token_bound_cidrs: Sequence[str] = ()
    token_type: str = "default"

    def check(self, tuning: Tuning, former: TokenParameters | None = None) -> Sequence[str]:
        """Returns the warnings for storing these in place of `former`.

        Raises InvalidArgument if they contradict each other.
        """
        is_same = former and (former.token_ttl, former.token_max_ttl) == (self.token_ttl, self.token_max_ttl)
        if self.token_ttl > self.token_max_ttl > 0 and not is_same:
            raise errors.InvalidArgument("'token_ttl' cannot be greater than 'token_max_ttl'")
        if self.token_type not in _TYPES:
            raise errors.InvalidArgument(f"token_type: {self.token_type!r} is not one of {', '.join(_TYPES)}")
        if "batch" in self.token_type and (self.token_num_uses or self.token_period):
            raise errors.InvalidArgument(
                "token_type: batch tokens cannot have token_num_uses or token_period"
            )
        if "root" in self.token_policies:
            raise errors.InvalidArgument("token_policies: auth methods cannot create root tokens")
        if self.token_max_ttl > tuning.max_s:
            return ["token_max_ttl is greater than the mount's max_lease_ttl, which takes precedence"]
        return ()

    def kind(self, tuning: Tuning) -> str:
        """Returns the type of a login's token: "service" or "batch".

        `token_type` decides, unless it is "default" or the mount's type lacks the prefix "default-".
        Raises InvalidArgument for a batch token with a number of uses.
        """
        is_own = tuning.token_type.startswith("default-") and self.token_type != "default"
        kind = (self.token_type if is_own else tuning.token_type).removeprefix("default-")
        if kind == "batch" and self.token_num_uses:
            raise errors.InvalidArgument(
                "this mount issues batch tokens, whose uses cannot be counted: remove the role's "
                "token_num_uses"
            )
        return kind

    def check_same_policies(self, token: Token) -> None:
        """Raises InvalidArgument if `token` has other policies than these grant, apart from `default`."""
        if set(names.policies(self.token_policies, default=True)) != {*token.policies, "default"}:
            raise errors.InvalidArgument("policies have changed, not renewing")


class ProviderEmail(NamedTuple):
    """The address that a provider claims for a person, and whether it says that it has verified it."""

    address: str
    is_verified: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Login:
    """Who has logged in.

    `alias` is the name that the method knows the caller by, unique within the mount. `groups` are the names
    of its external groups. `metadata` is the token's, `alias_metadata` is the alias's. `display_name` follows
    the mount's name in the token's. `renewal` is kept as `Token.login`, for `AuthMethod.renew`; it is never
    shown. `entity` is the name that tokens of AppRole have had since before identities. `groups_ttl_s` is
    how long `groups` count without another login; 0 means for ever. `issued_ns` is a certificate's start.
    `maker` is the `CallerIdentity.lineage` of the credential's creator. A revocation of that creator since
    `made_ns` refuses the login. `revision` is that of a user's row, and `needs_code` says that the user's
    password does not suffice.
    """

    alias: str
    parameters: TokenParameters
    groups: Sequence[str] = ()
    metadata: Mapping[str, str] = field(default_factory=dict)
    alias_metadata: Mapping[str, str] = field(default_factory=dict)
    display_name: str = ""
    renewal: Mapping[str, str] = field(default_factory=dict)
    renewable: bool = True
    entity: str = ""
    warnings: Sequence[str] = ()
    groups_ttl_s: int = 0
    issued_ns: int | None = None
    maker: str = ""
    made_ns: int = 0
    revision: int = 0
    needs_code: bool = False
    salt: str = ""  # of the password that was checked
    email: ProviderEmail | None = None


class LoginRefusal(errors.InvalidArgument):
    """A login has failed. The caller gets the method's one `refusal`, whatever the cause.

    The text is the cause, for the audit record only. It must hold nothing that the caller has sent. Any other
    error of a login reaches the caller as it is. `login` is set if the caller has named a user or role
    that exists. `answer` replaces the `refusal` once the password is proved, or if the provider is down.
    Its `reason` is that of the `answer`, and reaches the caller too.
    """

    def __init__(self, cause: str, login: Login | None = None, answer: str = "") -> None:
        super().__init__(cause)
        self.login = login
        self.answer = answer


class AuthMethod(SecretsEngine, Protocol):
    """The engine of an auth method's mount."""

    async def login(self, request: SecretsRequest) -> Login:
        """Verifies the credentials of a request to a route with `is_login`. Raises LoginRefusal."""

    async def renew(self, token: Token, caller: CallerIdentity) -> TokenParameters:
        """Checks again what `token` was granted for, and returns the parameters that count now.

        `caller` asks for the renewal. Raises InvalidArgument if the token may not be renewed.
        """


class LoginEvents(Protocol):
    """What a method reports so that identities follow it (`identity/login_owners.py`)."""

    async def deleting_user(self, mount: EngineMount, name: str) -> None:
        """Parts a user from its entity, which is disabled if it has no other way to log in."""

    async def deleting_role(self, mount: EngineMount, login: Login) -> None:
        """Parts an AppRole from its entity."""

    async def creating_role(self, mount: EngineMount, login: Login) -> None:
        """Makes sure that a new AppRole inherits nothing from a deleted one of its name."""

    async def claimed(self, mount: EngineMount, alias: str, groups: Sequence[str]) -> None:
        """Ends the memberships that a provider no longer lists, whether or not the login succeeds."""


class Fetched(NamedTuple):
    """The answer of an HTTP server. The names of `headers` are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class Fetch(Protocol):
    async def __call__(
        self,
        url: str,
        *,
        ca_pem: str = "",
        form: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        proxy_url: str = "",
    ) -> Fetched:
        """Sends a GET, or a POST of `form`, bounded in time and size. Raises Unavailable if that fails."""

    def lock(self) -> AbstractAsyncContextManager[object]:
        """Returns a new lock, by which logins wait for a fetch that another one has begun."""


class _NoFetch:
    """The `Fetch` of a core without a network."""

    async def __call__(self, url: str, **options: object) -> Fetched:
        raise errors.Unavailable("this node cannot make outgoing HTTP requests")

    def lock(self) -> AbstractAsyncContextManager[object]:
        return nullcontext()


no_fetch: Final = _NoFetch()


class MethodContext(NamedTuple):
    """What the engine of an auth method is made of.

    `mount` returns its mount as it is tuned now. `mounts` leads to the other engines, such as a PKI. `work`
    runs a slow computation in a thread. `login_work` does that for a caller who has proved nothing yet, and
    raises Overloaded if too many wait.
    """

    storage: EngineStorage
    clock: Clock
    entropy: Entropy
    mount: Callable[[], EngineMount]
    mounts: MountTable
    work: Executor = run_inline
    fetch: Fetch = no_fetch
    login_work: Executor = run_inline
    events: LoginEvents | None = None

    def tuned(self) -> Tuning:
        return self.mount().tuning


class AuthMethodType(NamedTuple):
    """One entry of the table of auth methods.

    `refusal` is the answer to each `LoginRefusal`. `folded` are the beginnings of the routes whose names are
    stored in lower case, so that policies apply to that form too. `checks_address` refuses a login from
    outside `token_bound_cidrs`, whose token would be useless there.
    """

    make: Callable[[MethodContext], AuthMethod]
    routes: Sequence[ApiRoute]
    refusal: str
    folded: Sequence[str] = ()
    checks_address: bool = True

    @property
    def prefix(self) -> str:
        """The `auth/TYPE` with which its routes begin."""
        return "/".join(self.routes[0].path.split("/")[:2])
