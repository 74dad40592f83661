"""The token of a person's mount, which is the one that `aspen login` has saved.

The mount neither copies nor revokes it, and only the member renews it. A second login leaves the first token
valid, so the mount follows the file: otherwise a logout would not end it.
"""

from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.credentials import ClientLogin
lazy from aspenfs.console.output import Failure
lazy from aspenfs.features.access.cli import saved_logins

_POLL_S: Final = 0.5


class SavedToken:
    """Follows the login at one address."""

    def __init__(self, login: ClientLogin) -> None:
        self._address = login.path
        self._file = Path(login.source[1])
        self._taken = ""  # `take` has last found this token

    def take(self) -> tuple[str, tuple[str, ...]]:
        """Returns the token, and the paths of its certificate and key if it has any. Raises AccessDenied."""
        self._taken, certificate = self._read()
        if not self._taken:
            raise errors.AccessDenied(f"you are logged out, since {self._file} has no token")
        return self._taken, certificate

    async def wait_replaced(self) -> None:
        """Waits until a login or a logout has replaced the token that was last taken."""
        await trio.sleep(_POLL_S)
        while self._read()[0] == self._taken:  # noqa: ASYNC110 – it polls a file
            await trio.sleep(_POLL_S)

    def _read(self) -> tuple[str, tuple[str, ...]]:
        try:
            login = saved_logins.load(self._file).logins[self._address]
        except KeyError, Failure, OSError:  # `aspen login`, which the status advises, names the cause
            return "", ()
        return login.token, tuple(login.certificate)
