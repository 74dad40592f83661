"""auth/userpass: people log in with a name and a password. Paths and fields are Vault's.

Passwords are hashed by Argon2id (RFC 9106), off the event loop. Each login computes one hash, also for a name
that is unknown or locked out, so its time does not show which names exist.

    user/NAME       a user, with the hash in the PHC string format
    lockout/…       see `lockout.py`
    factor/…        see `second_factor.py`
"""

import hmac
import json
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Final

from cryptography.exceptions import InvalidKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names, role_fields
from aspenfs.features.access.core.logins.challenge import Challenge
from aspenfs.features.access.core.logins.lockout import Lockouts
from aspenfs.features.access.core.logins.method import (
    TOKEN_FIELDS,
    AuthMethodType,
    Login,
    LoginRefusal,
    MethodContext,
    TokenParameters,
)
from aspenfs.features.access.core.logins.second_factor import SecondFactors
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.lru import Lru
from aspenfs.state_machine.retry import Retry

PASSWORD_BYTES_MAX: Final = 1024
PASSWORD_CHARS_MIN: Final = 8  # of one that people choose for themselves
TOKENS_KEPT: Final = 10_000
# OWASP's parameters for Argon2id. If they change, hashes of the former ones take another time than the decoy.
MEMORY_KIB: Final = 19 * 1024
ITERATIONS: Final = 2
_SALT_BYTES: Final = 16
_PASSWORD_MARK: Final = "salt"  # in `Token.login`, if the login may be repeated
_REPEAT_AHEAD_S: Final = 10  # before its token expires: longer than an election takes
_PARAMETERS: Final = f"$argon2id$v=19$m={MEMORY_KIB},t={ITERATIONS},p=1$"
_NO_PASSWORD: Final = f"${'A' * 43}"  # the end of a hash that no password has
# The hash that is verified for an unknown user, so that such a login takes the usual time.
_DECOY: Final = _PARAMETERS + "A" * 22 + _NO_PASSWORD
# Vault's older names of fields, each with the present one.
_OLDER: Final = {
    "policies": "token_policies",
    "ttl": "token_ttl",
    "max_ttl": "token_max_ttl",
    "bound_cidrs": "token_bound_cidrs",
}
_A_USER: Final = "auth/userpass/users/{username}"
_PASSWORD: Final = Fields("password", password_hash="")  # Vault's `password_hash` is a bcrypt hash
_USER: Final = TOKEN_FIELDS | _PASSWORD | Fields(" ".join(_OLDER), alias_metadata=None)
_ROUTES: Final = (
    ApiRoute("auth/userpass/login/{username}", update=Fields("password code"), is_login=True),
    ApiRoute("auth/userpass/invitation/lookup", update=Fields("username secret"), is_login=True),
    ApiRoute(
        "auth/userpass/invitation/accept", update=Fields("username secret password key code"), is_login=True
    ),
    ApiRoute("auth/userpass/second-factor/enroll", update=Fields("username password code"), is_login=True),
    ApiRoute(
        "auth/userpass/second-factor/confirm", update=Fields("mfa_request_id mfa_payload"), is_login=True
    ),
    ApiRoute("auth/userpass/second-factor/remove", update=Fields("username password code"), is_login=True),
    ApiRoute("auth/userpass/second-factor", read=NONE, update=Fields("required"), list=NONE),
    ApiRoute("auth/userpass/users", list=NONE),
    ApiRoute(_A_USER, read=NONE, create=_USER, update=_USER, delete=NONE),
    ApiRoute(f"{_A_USER}/password", update=_PASSWORD),
    ApiRoute(f"{_A_USER}/policies", update=Fields("policies token_policies")),
    ApiRoute(f"{_A_USER}/second-factor", read=NONE, delete=NONE),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class PasswordUser(TokenParameters):
    """A stored user."""

    hashed: str = field(default="", repr=False)


def hash_password(password: bytes, salt: bytes) -> str:
    hasher = Argon2id(salt=salt, length=32, iterations=ITERATIONS, lanes=1, memory_cost=MEMORY_KIB)
    return hasher.derive_phc_encoded(password)


def is_password(password: bytes, hashed: str) -> bool:
    """Returns whether `hashed` is the hash of `password`. The comparison takes constant time."""
    try:
        Argon2id.verify_phc_encoded(password, hashed)
    except InvalidKey:
        return False
    return True


def check_chosen_password(password: str) -> None:
    """Raises InvalidArgument unless people may choose this password for themselves."""
    if len(password) < PASSWORD_CHARS_MIN:
        raise errors.InvalidArgument(f"the new password must have at least {PASSWORD_CHARS_MIN} characters")


class PasswordUsers:
    """The engine of a userpass mount."""

    def __init__(self, context: MethodContext) -> None:
        self._context = context
        self._storage = context.storage
        self.lockouts = Lockouts("userpass", context.storage, context.clock, context.entropy, context.tuned)
        self.factors = SecondFactors(context, self.lockouts)
        # A cache of logins by user: the `_proof` of the password, and the token.
        self._kept: Lru[str, tuple[bytes, str]] = Lru(TOKENS_KEPT)
        self._kept_key = context.entropy.random_bytes(32)

    async def login(self, request: SecretsRequest) -> Login:
        """Verifies the password. The caller must ask for a code if the result `needs_code`."""
        name = request.path.partition("login/")[2] or fields.text(request.data, "username", "")
        name = name.lower().encode(errors="replace").decode()
        password = _password(request.data)
        user, _ = await self._read(name)
        hashed = user.hashed if user is not None else _DECOY
        is_right = await self._context.login_work(partial(is_password, password, hashed))
        needs_code = self.factors.is_needed(name)  # first, since a revocation ends the factor last
        user, revision = await self._read(name)  # the hash may have waited for seconds
        # The attempt counts for the lockout, unless a code must follow: the right password alone must not
        # clear the count of wrong codes.
        counts = user is not None and not (is_right and self.factors.has(name))
        is_free = await self.lockouts.admits(name, is_right if counts else None)
        if user is None:
            raise LoginRefusal("unknown user")
        login = _login(name, user, is_repeatable=request.caller.stays_logged_in)
        if not is_free:
            raise LoginRefusal("locked out", login)
        if not is_right or user.hashed != hashed:
            raise LoginRefusal("wrong password", login)
        return replace(login, revision=revision, needs_code=needs_code, salt=_mark(user))

    async def is_current(self, login: Login) -> bool:
        """Whether the user still has the password that `login` has checked."""
        user, _ = await self._read(login.alias)
        return user is not None and _mark(user) == login.salt

    async def resume(self, challenge: Challenge) -> Login:
        """Returns the login that was answered with `challenge`. Raises LoginRefusal."""
        user, revision = await self._read(challenge.name)
        login = None
        if user:
            login = replace(_login(challenge.name, user, is_repeatable=False), revision=revision)
        return await self.factors.verify(challenge, login)

    async def repeat(self, token: Token) -> Login:
        """Returns the login that the password of a token's login would give now. Raises LoginRefusal.

        A lockout does not count, since any stranger can cause one.
        """
        name = token.login["name"]
        user, _ = await self._read(name)
        if user is None or token.login.get(_PASSWORD_MARK) != _mark(user):
            raise LoginRefusal("the password has changed")
        if self.factors.is_needed(name):
            raise LoginRefusal("the user needs a second factor")
        return _login(name, user, is_repeatable=True)

    async def renew(self, token: Token, caller: CallerIdentity) -> TokenParameters:
        user, _ = await self._read(token.login["name"])
        if user is None:
            raise errors.InvalidArgument("the user of this token has been deleted")
        user.check_same_policies(token)
        return user

    async def kept_token(self, name: str, password: str) -> str | None:
        """Returns the token that `keep_token` has for this password, unless the user has changed since.

        Any other password drops it. So each guess costs a login, with its hash, limit and lockout.
        """
        proof = await self._proof(name, password)
        cached = self._kept.get(name)
        if cached is not None and proof and hmac.compare_digest(cached[0], proof):
            return cached[1]
        self._kept.drop(name)
        return None

    async def keep_token(self, name: str, password: str, login: Callable[[], Awaitable[str]]) -> str:
        """Returns the token from `login`, and keeps it in memory, for clients that repeat the password."""
        proof = await self._proof(name, password)
        token = await login()
        self._kept.keep(name, (proof, token))
        return token

    async def _proof(self, name: str, password: str) -> bytes:
        """Returns a quick digest of a password and the user's revision; b"" if no password suffices now."""
        _, revision = await self._read(name)
        digest = hmac.digest(self._kept_key, f"{revision} {password}".encode(), "sha256")
        return b"" if await self.lockouts.is_locked(name) or self.factors.is_needed(name) else digest

    async def change_password(self, name: str, password: str, login: Callable[[], Awaitable[None]]) -> None:
        """Sets a user's password after `login` has proved the present one, or raises the error of `login`.

        Raises Conflict if the user was changed meanwhile, so that it never undoes an administrator's reset.
        """
        _password({"password": password})  # refuses it before the login uses a code up
        row = f"user/{name}"
        user, revision = await self._read(name)
        if user is None:
            raise errors.NotFound("this user was deleted")
        await login()
        user = replace(user, hashed=await self.hash(password))
        try:
            await self._storage.commit({row: json.dumps(asdict(user)).encode()}, {row: revision})
        except errors.Conflict:
            raise errors.Conflict("another request has just changed this user: try again") from None

    async def hash(self, password: str) -> str:
        """Returns the hash of a new password. Raises InvalidArgument if that is empty or too long."""
        encoded = _password({"password": password})
        salt = self._context.entropy.random_bytes(_SALT_BYTES)
        return await self._context.login_work(partial(hash_password, encoded, salt))

    async def salt_of(self, name: str) -> str:
        """Returns a text that changes whenever a user's password is set or revoked; "" without that user."""
        user, _ = await self._read(name)
        return _mark(user) if user else ""

    async def replace_password(
        self, name: str, salt: str, hashed: str, new_rows: Mapping[str, bytes]
    ) -> None:
        """Sets a password and adds `new_rows`, in one commit.

        Raises Conflict unless the present password has this `salt`, and none of these rows exists.
        """
        user, revision = await self._read(name)
        if user is None or _mark(user) != salt:
            raise errors.Conflict("the password has changed")
        row = f"user/{name}"
        value = json.dumps(asdict(replace(user, hashed=hashed))).encode()
        await self._storage.commit({row: value, **new_rows}, {row: revision, **dict.fromkeys(new_rows, 0)})

    async def has_password(self, name: str) -> bool:
        user, _ = await self._read(name)
        return user is not None and not user.hashed.endswith(_NO_PASSWORD)

    async def revoke_password(self, name: str) -> bool:
        """Leaves a user without a password, and fails the requests that are setting one at this moment.

        Returns whether the user had one.
        """
        row = f"user/{name}"
        retry = Retry()
        while retry.attempt():
            former, revision = await self._read(name)
            if former is None:
                return False
            salt = b64encode(self._context.entropy.random_bytes(_SALT_BYTES), padded=False).decode()
            user = replace(former, hashed=_PARAMETERS + salt + _NO_PASSWORD)
            with suppress(errors.Conflict):
                await self._storage.commit({row: json.dumps(asdict(user)).encode()}, {row: revision})
                return not former.hashed.endswith(_NO_PASSWORD)

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        name, _, below = request.path.removeprefix("users/").lower().partition("/")
        if "second-factor" in (request.path.rstrip("/"), below):  # of the mount, or below users/NAME/
            return await self._administer_factors(request, name if below else "")
        match request.operation:
            case SecretsOperation.LIST:
                return names.listed(self._storage.names("user/"))
            case SecretsOperation.READ:
                user, _ = await self._read(name)
                if user is None:
                    raise errors.NotFound
                values = {**asdict(user), "alias_metadata": {}}
                del values["hashed"]
                used = {older: newer for older, newer in _OLDER.items() if values[newer]}
                return SecretsResponse(data=role_fields.shown(values, used))
            case SecretsOperation.DELETE:
                await self._delete(name)
                if await self.lockouts.is_locked(name):
                    await self.lockouts.unlock(name)
                return DONE
        return await self._write(names.checked(name, "username"), below, request)

    async def _administer_factors(self, request: SecretsRequest, name: str) -> SecretsResponse:
        """Handles `second-factor` of a user, or of the mount."""
        if name and not await self.exists(name):
            raise errors.NotFound("there is no such user")
        match request.operation:
            case SecretsOperation.LIST:
                key_info = {
                    user: {"enrolled": self.factors.has(user)} for user in self._storage.names("user/")
                }
                return SecretsResponse(data={"keys": [*key_info], "key_info": key_info})
            case SecretsOperation.READ if name:
                return SecretsResponse(data=await self.factors.status(name))
            case SecretsOperation.READ:
                return SecretsResponse(data={"required": self.factors.is_required})
            case SecretsOperation.DELETE:
                await self.factors.reset(name)
                await self.lockouts.unlock(name)
            case _ if request.data.get("required") in (None, ""):
                raise errors.InvalidArgument("required: must be true or false")
            case _:
                await self.factors.require(fields.boolean(request.data, "required"))
        return DONE

    async def _delete(self, name: str) -> None:
        """Deletes a user. Its alias goes first, or an interruption would leave that to a successor."""
        events = self._context.events if await self.exists(name) else None
        if events:
            await events.deleting_user(self._context.mount(), name)
        await self._storage.commit({f"user/{name}": None, f"factor/{name}": None})
        if events:  # a login in between has made another entity
            await events.deleting_user(self._context.mount(), name)

    async def exists(self, path: str) -> bool:
        return self._storage.stat(f"user/{path.removeprefix('users/').lower()}") is not None

    async def tidy(self, now_ns: int) -> None:
        await self.lockouts.tidy()

    async def _read(self, name: str) -> tuple[PasswordUser | None, int]:
        """Returns a user and the revision of its row, or None and 0."""
        entry = await self._storage.get(f"user/{name[:200]}")  # longer than any name, and short for a row
        return (None, 0) if entry is None else (PasswordUser(**json.loads(entry.value)), entry.revision)

    async def _write(self, name: str, below: str, request: SecretsRequest) -> SecretsResponse:
        """Creates or changes a user. The request's route has let only its own fields pass."""
        context = self._context
        data = request.data
        hashed = ""
        retry = Retry()
        before_hash = (await self._read(name))[0] or PasswordUser()
        if below == "password" or data.get("password") not in (None, ""):
            salt = context.entropy.random_bytes(_SALT_BYTES)
            hashed = await context.login_work(partial(hash_password, _password(data), salt))
        while retry.attempt():
            former, revision = await self._read(name)
            user = role_fields.changed(former or PasswordUser(), data, _OLDER)
            if former is None and request.operation is not SecretsOperation.CREATE:
                raise errors.InvalidArgument("username does not exist")
            if former is not None and request.operation is SecretsOperation.CREATE:  # which may not overwrite
                raise errors.Conflict("another request has just created this user: try again")
            # The caller's token was checked before the hash, and may have been revoked with the password.
            was_just_revoked = user.hashed != before_hash.hashed and user.hashed.endswith(_NO_PASSWORD)
            if hashed and was_just_revoked:
                raise errors.Conflict("this user's password has just been revoked")
            user = replace(user, hashed=hashed or user.hashed)
            if not user.hashed:
                raise errors.InvalidArgument("missing password")
            warnings = user.check(context.tuned(), former)
            row = f"user/{name}"
            if hashed and _password(data).endswith((b"\n", b"\r")):
                warnings = [
                    *warnings,
                    "the password ends with a line break, which nobody can type at a login",
                ]
            with suppress(errors.Conflict):  # another request has changed the user meanwhile
                await self._storage.commit({row: json.dumps(asdict(user)).encode()}, {row: revision})
                return SecretsResponse(warnings=warnings)


def _login(name: str, user: PasswordUser, *, is_repeatable: bool) -> Login:
    renewal = {"name": name} | ({_PASSWORD_MARK: _mark(user)} if is_repeatable else {})
    return Login(alias=name, parameters=user, metadata={"username": name}, display_name=name, renewal=renewal)


def _mark(user: PasswordUser) -> str:
    """Returns the salt of a user's password, which is new whenever the password is set."""
    return user.hashed.split("$")[-2]


def repetition_due_s(token: Token, now_ns: int) -> float:
    """Returns the seconds until a token's login should be repeated. Raises AccessDenied if it cannot be."""
    if _PASSWORD_MARK not in token.login:
        raise errors.AccessDenied("permission denied: this token cannot be renewed")
    return (token.expires_ns - now_ns) / 1e9 - min(token.ttl_s / 2, _REPEAT_AHEAD_S)


def _password(data: JSON) -> bytes:
    password = fields.text(data, "password", "").encode(errors="surrogatepass")
    if not password:
        raise errors.InvalidArgument("missing password")
    if len(password) > PASSWORD_BYTES_MAX:
        raise errors.InvalidArgument(f"password: must be at most {PASSWORD_BYTES_MAX} bytes long")
    return password


METHOD: Final = AuthMethodType(
    PasswordUsers,
    _ROUTES,
    refusal="invalid username or password, or locked out after failed logins",
    folded=(_A_USER,),
)
