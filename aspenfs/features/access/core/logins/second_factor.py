"""The second factors of one userpass mount: codes by TOTP (RFC 6238), and recovery codes.

A code's use is committed before its login succeeds, so it counts once in the whole cluster. The password and
the present code authorize a change of the factor: a stolen token cannot replace it, and a person of whom it
is required can enrol without a token.

    factor/NAME         a user's key, the time step of the last code, and the digests of unused recovery codes
    factor-required     exists while every user must have one
"""

import hashlib
import hmac
import json
import re
from base64 import b32decode, b32encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.hashes import SHA1
from cryptography.hazmat.primitives.twofactor.hotp import HOTP

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.logins.challenge import EXPIRED, WRONG_FIRST_CODE, Challenge
from aspenfs.features.access.core.logins.lockout import Lockouts
from aspenfs.features.access.core.logins.method import Login, LoginRefusal, MethodContext
from aspenfs.features.access.core.tokens.digests import StoredRandomKey
from aspenfs.state_machine.retry import Retry

STEP_S: Final = 30  # with six digits and SHA-1, the only parameters that all apps support
CHALLENGE_S: Final = 600  # between the password and the code: enough to install an app
RECOVERY_CODES: Final = 10
WRONG_CODE: Final = "the code is wrong or was used already, or you are locked out after failed logins"
_KEY_BYTES: Final = 20
_RECOVERY_BYTES: Final = 8
_REQUIRED: Final = "factor-required"


class _Factor(NamedTuple):
    """The row `factor/NAME`: a key in base32, the last code's time step, and the recovery codes' digests."""

    key: str
    step: int = 0
    recovery: Sequence[str] = ()

    def after(self, code: str, now_s: int) -> _Factor | None:
        """Returns the factor as it is once `code` is used up, or None if the code is not valid.

        The code is one of the app, whose clock may differ by a step, or a recovery code.
        """
        digest = _digest(code)
        codes = HOTP(b32decode(self.key), 6, SHA1())
        step_now = now_s // STEP_S
        for step in (step_now + 1, step_now, step_now - 1):
            if step > self.step and hmac.compare_digest(_digest(codes.generate(step).decode()), digest):
                return self._replace(step=step)
        unused = [stored for stored in self.recovery if not hmac.compare_digest(stored, digest)]
        return self._replace(recovery=unused) if len(unused) < len(self.recovery) else None


class FirstFactor(NamedTuple):
    """An enrolment that is not stored yet. Both fields are empty if there is none."""

    rows: Mapping[str, bytes]
    recovery_codes: list[str]


def is_key(text: str) -> bool:
    """Whether a text has the form of `SecondFactors.new_key`."""
    return re.fullmatch(r"[A-Z2-7]{32}", text) is not None


class SecondFactors:
    def __init__(self, context: MethodContext, lockouts: Lockouts) -> None:
        self._context = context
        self._storage = context.storage
        self._lockouts = lockouts
        self._signing_key = StoredRandomKey(context.storage, context.entropy, "challenge-key")

    @property
    def is_required(self) -> bool:
        return bool(self._revision(_REQUIRED))

    def has(self, name: str) -> bool:
        return bool(self._revision(_row(name)))

    def is_needed(self, name: str) -> bool:
        """Whether a user's password does not suffice."""
        return self.has(name) or self.is_required

    async def require(self, is_required: bool) -> None:
        await self._storage.commit({_REQUIRED: b"1" if is_required else None})

    async def status(self, name: str) -> dict[str, int]:
        factor, _ = await self._read(name)
        return {"enrolled": factor is not None, "recovery_codes": len(factor.recovery) if factor else 0}

    async def key_digest(self, name: str) -> str:
        """Returns a text that changes whenever a user sets up another factor; "" without one."""
        factor, _ = await self._read(name)
        return hashlib.sha256(factor.key.encode()).hexdigest() if factor else ""

    async def reset(self, name: str) -> None:
        await self._storage.commit({_row(name): None})

    async def challenge(self, login: Login, issuer: str = "") -> Challenge:
        """Returns the challenge for a login's code. With the `issuer` that apps show, it has a new key."""
        key = self.new_key() if issuer else ""
        unsigned = Challenge(
            self._context.mount().accessor, login.alias, self._now_s + CHALLENGE_S, issuer, key
        )
        return unsigned._replace(signature=await self._sign(unsigned, login))

    async def verify(self, challenge: Challenge, login: Login | None) -> Login:
        """Returns `login`, unless its user or factor has changed since the challenge. Raises LoginRefusal."""
        if login and self._revision("challenge-key") and self._now_s < challenge.end_s:
            signature = await self._sign(challenge, login)
            if hmac.compare_digest(signature.encode(), challenge.signature.encode()):
                return login
        refusal = LoginRefusal("the request for a code is not valid", answer=EXPIRED)
        raise refusal.because(Reason.CHALLENGE_EXPIRED)

    async def use(self, login: Login, code: str) -> Login:
        """Uses a code up, and returns the login. Raises LoginRefusal, which counts towards the lockout."""
        retry = Retry()
        while retry.attempt():
            factor, revision = await self._read(login.alias)
            if factor is None or self._revision(f"user/{login.alias}") != login.revision:
                raise LoginRefusal("the user has changed", login, EXPIRED).because(Reason.CHALLENGE_EXPIRED)
            used = factor.after(code, self._now_s)
            if not await self._lockouts.admits(login.alias, used is not None):
                raise LoginRefusal("locked out", login, WRONG_CODE)
            if used is None:
                raise LoginRefusal("wrong or used code", login, WRONG_CODE)
            with suppress(errors.Conflict):  # another member may have taken the same code
                await self._write(login, used, revision)
                is_recovery_code = used.step == factor.step  # a code of the app advances the step
                warning = f"a recovery code was used, and {len(used.recovery)} are left"
                return replace(login, warnings=[warning] if is_recovery_code else [])

    async def enroll(self, login: Login, challenge: Challenge, code: str) -> list[str]:
        """Stores a key whose code the user has shown, and returns the recovery codes. Raises LoginRefusal."""
        revision = self._revision(_row(login.alias))
        await self.verify(challenge, login)  # for this revision: another enrolment may have been faster
        codes = self._new_recovery_codes()
        if (factor := _Factor(challenge.key).after(code, self._now_s)) is None:
            raise LoginRefusal("wrong code for a new key", login, WRONG_FIRST_CODE).because(
                Reason.WRONG_FIRST_CODE
            )
        try:
            factor = factor._replace(recovery=[*map(_digest, codes)])
            await self._write(login, factor, revision)
        except errors.Conflict:
            raise LoginRefusal("the user has changed", login, EXPIRED).because(
                Reason.CHALLENGE_EXPIRED
            ) from None
        return codes

    def new_key(self) -> str:
        return b32encode(self._context.entropy.random_bytes(_KEY_BYTES)).decode()

    def first_factor(self, name: str, key: str, code: str) -> FirstFactor:
        """Checks the `key` that an invited user enrols, or "" for none. Raises InvalidArgument."""
        if not key:
            if self.is_required and not self.has(name):
                raise errors.InvalidArgument(
                    "a second factor is required: set it up together with the password"
                )
            return FirstFactor({}, [])
        if self.has(name):
            raise errors.InvalidArgument("you already have a second factor, and a link cannot replace it")
        if not is_key(key):
            raise errors.InvalidArgument("key: must be the key that invitation/lookup returned")
        factor = _Factor(key).after(code, self._now_s)
        if factor is None:
            raise errors.InvalidArgument(WRONG_FIRST_CODE).because(Reason.WRONG_FIRST_CODE)
        codes = self._new_recovery_codes()
        # This code has given no session, so it stays good for the sign-in that follows within seconds.
        factor = _Factor(key, factor.step - 1, [*map(_digest, codes)])
        return FirstFactor({_row(name): json.dumps(factor._asdict()).encode()}, codes)

    def _new_recovery_codes(self) -> list[str]:
        entropy = self._context.entropy
        return [entropy.random_bytes(_RECOVERY_BYTES).hex("-", 2) for _ in range(RECOVERY_CODES)]

    @property
    def _now_s(self) -> int:
        return self._context.clock.time_ns() // 10**9

    async def _sign(self, challenge: Challenge, login: Login) -> str:
        """Signs all fields of a challenge but the last, which is the signature itself.

        The revisions of the user and of their factor are signed too, so a change of either voids it.
        """
        signed = json.dumps([*challenge[:-1], login.revision, self._revision(_row(login.alias))])
        return hmac.digest(await self._signing_key.get(), signed.encode(), "sha256")[:16].hex()

    def _revision(self, row: str) -> int:
        return stat.revision if (stat := self._storage.stat(row)) else 0

    async def _read(self, name: str) -> tuple[_Factor | None, int]:
        entry = await self._storage.get(_row(name))
        return (_Factor(**json.loads(entry.value)), entry.revision) if entry else (None, 0)

    async def _write(self, login: Login, factor: _Factor, revision: int) -> None:
        row = _row(login.alias)
        value = json.dumps(factor._asdict()).encode()
        await self._storage.commit({row: value}, {row: revision, f"user/{login.alias}": login.revision})


def _row(name: str) -> str:
    return f"factor/{name[:200]}"  # longer than any name, and short for a row


def _digest(code: str) -> str:
    """Hashes a code. It ignores how the code is grouped, and the prefix that Vault's clients may send."""
    plain = re.sub(r"[^0-9a-z]", "", code[:100].lower().removeprefix("passcode="))
    return hashlib.sha256(plain.encode()).hexdigest()
