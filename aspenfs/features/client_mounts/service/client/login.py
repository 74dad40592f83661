"""The token of a client that logs in: gets it, says when the next login is due, and revokes it.

The member renews the token. `link.py` chooses the member, and calls these methods.

A session belongs to a client's id and to the *holder* of its token: the token's entity, or else the token
itself. So it outlasts a token.

1. LOGIN has the client's id, the export, the method's type and mount, the role and the proof. The member
   sends it through `AccessCore.request` with the client's address, and revokes a token that the export would
   not admit.
2. It answers with the token and its TTL. If that id and holder have a connected session, the session has the
   new token from now on, also for its open secrets. The client revokes the former one by LOGOUT two seconds
   later.
3. After each renewal a notice gives the time that is left. The client logs in again at a third of the first
   TTL.
4. If the token of such a client expires or is revoked, the member says GOODBYE and keeps the session. The
   client's next ATTACH is refused; it logs in, and resumes the session.
5. If a call on a secret finds the token spent or ended before that, the notice gives a time of 0. The call
   waits for the login, and goes on with the new token.
"""

import logging
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.credentials import ClientLogin
from aspenfs.features.client_mounts.core.protocol import LoginRequest
from aspenfs.features.client_mounts.service.client import dial
from aspenfs.host.proof import COMMAND_S, ProofSource

log = logging.getLogger(__name__)

_DUE_BELOW: Final = 1 / 3  # a login is due when this part of a token's first TTL is left
# The pause after a failed login doubles within these bounds, and half of it is random.
_PAUSE_S_MIN = 2.0
_PAUSE_S_MAX = 120.0
_PROOF_S: Final = 10.0  # a proof that no member has answered is used again for this long
_LOGOUT_S: Final = 3.0


class ClientToken:
    """A client's current token, and the pause after a failed login.

    `facts` is a table that the daemon's successor inherits, so the token is never on a disk. Its entry
    "token" has the token, its first TTL in seconds, and the time at which it ends.
    """

    def __init__(self, facts: dict[str, Any]) -> None:
        self._facts = facts
        self.failure = ""  # the last login has failed with this cause
        self.failure_reason = ""  # the `Reason` of that error
        self.retries_at_s = 0.0
        self._pause_s = _PAUSE_S_MIN
        self._proof = ""
        self._proof_ends_at_s = 0.0

    @property
    def token(self) -> str:
        return str(self._facts.get("token", ("",))[0])

    @property
    def is_due(self) -> bool:
        """Whether the token ends soon, and no pause holds the next login back."""
        _, ttl_s, ends_at_s = self._facts.get("token", ("", 0, 0.0))
        return bool(ttl_s) and time.time() > max(ends_at_s - _DUE_BELOW * ttl_s, self.retries_at_s)

    def renewed(self, left_s: int) -> None:
        """Records that the member has renewed the token, which now ends in `left_s` seconds."""
        if self.token:
            self._facts["token"] = *self._facts["token"][:2], time.time() + left_s

    def drop(self) -> None:
        self._facts.pop("token", None)

    def reset(self) -> None:
        """Ends the pause, so that the next login is tried at once."""
        self.retries_at_s = 0.0
        self._pause_s = _PAUSE_S_MIN
        self._proof_ends_at_s = 0.0

    def accepted(self) -> None:
        """Notes that a session has the token."""
        self.failure = ""
        self.reset()

    def failed(self, cause: str, reason: str = "") -> errors.AccessDenied:
        """Begins a pause, and returns the error to raise."""
        if cause != self.failure:
            log.info("the login has failed: %s", cause)
        self.failure = cause
        self.failure_reason = reason
        self._proof_ends_at_s = 0.0
        self.retries_at_s = time.time() + random.uniform(self._pause_s / 2, self._pause_s)
        self._pause_s = min(2 * self._pause_s, _PAUSE_S_MAX)
        return errors.AccessDenied(cause).because(reason)

    async def log_in(
        self, login: ClientLogin, address: str, authorities: Sequence[bytes], id_: bytes, export: str
    ) -> bool:
        """Gets a new token. Returns whether the connected session `id_` has taken it over.

        Raises AccessDenied if the login fails or must pause, and another error if the member cannot tell.
        """
        if time.time() < self.retries_at_s:
            raise errors.AccessDenied(self.failure).because(self.failure_reason)
        try:
            if trio.current_time() > self._proof_ends_at_s:
                self._proof = await _read(ProofSource(*login.source)) if login.source else ""
                self._proof_ends_at_s = trio.current_time() + _PROOF_S
            request = LoginRequest(id_, export, login.method, login.path, login.role, self._proof)
            answer = await dial.log_in(address, authorities, request, login.certificate)
        except (errors.AccessDenied, errors.InvalidArgument, errors.Overloaded, errors.Unavailable) as error:
            raise self.failed(str(error), error.reason) from None
        self._proof = ""
        self._proof_ends_at_s = 0.0
        self._facts["token"] = answer.token, answer.ttl_s, time.time() + answer.ttl_s
        log.info("logged in method=%s ttl_s=%d", login.method, answer.ttl_s)
        return answer.is_in_use


async def log_out(token: str, addresses: Sequence[str], fingerprints: Sequence[bytes]) -> None:
    """Revokes a token at the first member that answers. If none does in time, it ends with its TTL."""
    with trio.move_on_after(_LOGOUT_S, shield=True):
        for address in addresses if token else ():
            with suppress(errors.AspenError):
                await dial.log_out(address, fingerprints, token)
                return


async def _read(source: ProofSource) -> str:
    with trio.move_on_after(COMMAND_S + 1):
        return (await trio.to_thread.run_sync(source.read, abandon_on_cancel=True)).strip()
    raise errors.InvalidArgument(f"timed out reading {source}")
