"""A login for a command that runs for months, such as a worker of a topic.

It keeps its connections open, renews its token, and logs in again when the token has ended. For that it needs
no stored secret: `aspen login` has saved where a machine's proof comes from.
"""

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from aspenfs.console.output import Failure
from aspenfs.features.access.cli import remote, saved_logins
from aspenfs.features.access.cli.saved_logins import SavedLogin
from aspenfs.host.proof import ProofSource

_ROUNDING_S: Final = 2  # of a token's TTL, with the time that its answer may have taken


class LastingLogin:
    """Sends requests that are safe to repeat. Any thread may use it."""

    def __init__(self, login: SavedLogin, timeout_s: float) -> None:
        """`timeout_s` is for renewals and logins."""
        self._login = login
        self._timeout_s = timeout_s
        self._lock = threading.Lock()  # so that only one thread renews or replaces the token
        self._clients: remote.KeptClients = {}

    @property
    def will_end(self) -> bool:
        """Whether the token can expire, and only a person can replace it then."""
        return bool(self._login.ends_at_s) and not _is_repeatable(self._login)

    def post(self, path: str, fields: Mapping[str, Any], timeout_s: float) -> Any:
        """Returns the answer to a request below /api/v1/, which goes to another member if one fails.

        Raises `remote.Outage` if a later attempt may succeed, and otherwise Failure.
        """
        used = self._login
        is_successor = False
        while True:
            try:
                used = self._renewed()
                answer = remote.send(
                    used, timeout_s, "update", path, fields, "/api/v1", is_repeatable=True, kept=self._clients
                )
                return answer["data"]
            except Failure as failure:
                # A short-lived token can expire during a long request. One that is refused before its time
                # would be refused after each further login too.
                has_expired = 0 < used.ends_at_s < time.time() + _ROUNDING_S
                if failure.name != remote.ENDED or (is_successor and not has_expired):
                    raise
            used = self._successor_of(used)
            is_successor = True

    def _renewed(self) -> SavedLogin:
        with self._lock:
            self._login = remote.renewed(self._login, self._timeout_s)
            return self._login

    def _successor_of(self, ended: SavedLogin) -> SavedLogin:
        """Returns the login that replaces one whose token has ended. Raises Failure."""
        with self._lock:
            if self._login.token != ended.token:  # another thread has replaced it
                return self._login
            saved = saved_logins.load().logins.get(ended.address, SavedLogin(ended.address))
            if not saved.token:  # `aspen logout` must end the workers too
                raise remote.ended(saved)
            if saved.token != ended.token and self._is_valid(saved):  # from a person, or another worker
                self._login = saved
            elif _is_repeatable(saved):
                self._login = self._log_in(saved)
            else:
                raise remote.ended(saved)
            return self._login

    def _is_valid(self, login: SavedLogin) -> bool:
        """Whether the cluster knows a token. Raises `remote.Outage`."""
        try:
            remote.send(login, self._timeout_s, "read", "auth/token/lookup-self")
        except remote.Outage:
            raise
        except Failure as failure:  # its policies need not allow the look-up
            return failure.name != remote.ENDED
        return True

    def _log_in(self, former: SavedLogin) -> SavedLogin:
        proof = ProofSource(*former.proof).read() if former.proof else ""
        anonymous = former._replace(token="")
        try:
            answer = remote.log_in_machine(anonymous, self._timeout_s, proof)
        except remote.Outage:
            raise
        except Failure as failure:
            raise Failure(
                f"the token is no longer valid, and logging in again failed: {failure.message}",
                advice=f"correct the role or its proof, or run `aspen login {former.address}`",
                name=remote.ENDED,
            ) from None
        login = remote.with_auth(former, answer)
        with suppress(OSError):  # a home that is read-only costs only more logins
            saved_logins.replace(former, login)
        return login


def _is_repeatable(login: SavedLogin) -> bool:
    return bool(login.proof) or login.method == "cert"
