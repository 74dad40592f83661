"""The client of one call, and the checks of its token, which the daemon makes (`permits.py`)."""

import asyncio
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.features.etcd.core.rights import Need
from aspenfs.features.etcd.core.status import EtcdError, StatusCode, invalid
from aspenfs.features.etcd.service.daemon_link import DaemonLink
from aspenfs.limits import TXN_OPS_MAX

TOKEN_USER: Final = "@token"  # the user whose password is a token; etcd's clients can only send passwords
_NEEDS_MAX: Final = 5 * TXN_OPS_MAX  # in one check: a transaction's compares, and both branches with leases
_RECHECK_S: Final = 2.0  # between two checks of a stream's token
_CREDENTIAL_CHARS_MAX: Final = 8_192  # of a name, a password or a token


class EtcdCaller:
    """One call's client. Unless `is_checked`, it may do everything.

    `lasting` has what the call's watches need, by their ids.
    """

    def __init__(
        self, link: DaemonLink, token: str, remote: str, *, is_checked: bool, needs_leader: bool
    ) -> None:
        self._link, self._token, self._remote = link, token.removeprefix("Bearer "), remote
        self.is_checked, self.needs_leader = is_checked, needs_leader
        self.lasting: dict[int, Need] = {}

    async def log_in(self, name: str, password: str) -> str:
        """Returns a token. Raises EtcdError."""
        if not self.is_checked:
            raise EtcdError(StatusCode.FAILED_PRECONDITION, "etcdserver: authentication is not enabled")
        try:
            if "/" in name or not password or max(len(name), len(password)) > _CREDENTIAL_CHARS_MAX:
                raise errors.AccessDenied("no such user")
            if name == TOKEN_USER:
                await self._permit(password, [], is_repeated=True)
                return password
            params = {"name": name, "password": password, "remote": self._remote}
            return str(await self._link.call("etcd.login", params))
        except (errors.AccessDenied, errors.InvalidArgument, errors.NotFound):
            raise invalid("authentication failed, invalid user ID or password") from None

    async def check(self, needs: Iterable[Need], *, is_repeated: bool = False) -> None:
        """Raises EtcdError unless the token is valid and has all `needs`."""
        if not self.is_checked:
            return
        if not self._token:
            raise invalid("user name is empty")
        needs = list(islice(needs, _NEEDS_MAX + 1))
        if len(needs) > _NEEDS_MAX:
            raise invalid("too many operations in txn request")
        try:
            is_allowed = await self._permit(self._token, list(dict.fromkeys(needs)), is_repeated=is_repeated)
        except errors.AccessDenied:
            raise EtcdError(StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token") from None
        if not is_allowed:
            raise EtcdError(StatusCode.PERMISSION_DENIED, "etcdserver: permission denied")

    async def _permit(self, token: str, needs: Sequence[Need], *, is_repeated: bool) -> bool:
        if len(token) > _CREDENTIAL_CHARS_MAX or not token.isascii():
            raise errors.AccessDenied("not a token")
        params = {"token": token, "remote": self._remote, "needs": needs, "is_repeated": is_repeated}
        return await self._link.call("etcd.permit", params) is True

    async def keep_checking(self, needs: Sequence[Need]) -> None:
        """Checks `needs` and those of `lasting` again and again, until that raises."""
        while True:
            await asyncio.sleep(_RECHECK_S)
            current = list({*needs, *self.lasting.values()})
            for first in range(0, len(current) or 1, _NEEDS_MAX):
                await self.check(current[first : first + _NEEDS_MAX], is_repeated=True)
