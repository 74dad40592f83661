"""Compares the names of grants with this host's accounts, for other members and for `aspen status`.

access.names   [[is_group, name, number], ...]   ->   [[this host's name, this host's number], ...]
access.groups  a user's name or uid              ->   [the names and gids of its groups on this host]
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.account_names import AccountName, HostAnswer
from aspenfs.features.access.core.router import AccessCore
from aspenfs.host.accounts import find_account, look_up
from aspenfs.monitoring import conditions
from aspenfs.seams import PeerRequests

_KIND: Final = "access.names"
_GROUPS_KIND: Final = "access.groups"
_ANSWER_S: Final = 2.0  # a command waits meanwhile
_AGAIN_NS: Final = 60 * 10**9  # after which the host's accounts are compared again
_WARNINGS_MAX: Final = 20


class MemberAccounts:
    """`own` returns this member's name, and `others` those of the other members, by node id."""

    def __init__(
        self, peers: PeerRequests | None, own: Callable[[], str], others: Callable[[], Mapping[int, str]]
    ) -> None:
        self._peers = peers
        self._own = own
        self._others = others
        if peers is not None:
            peers.handle(_KIND, lambda sender, body: _look_up(body))
            peers.handle(_GROUPS_KIND, lambda sender, user: _groups_of(user))

    async def ask(self, names: Sequence[AccountName]) -> Mapping[str, Sequence[HostAnswer] | None]:
        own = {self._own(): await _look_up(names)}
        return own | await self._ask_others(_KIND, [[*name] for name in names])

    async def ask_groups(self, user: str) -> set[str]:
        groups = set(await _groups_of(user))
        for answer in (await self._ask_others(_GROUPS_KIND, user)).values():
            groups.update(answer or ())
        return groups

    async def _ask_others(self, kind: str, body: Any) -> dict[str, Any]:
        """Returns the answer of each other member by its name, or None for one that gives none."""
        answers: dict[str, Any] = {}

        async def ask(peers: PeerRequests, node: int, host: str) -> None:
            answers[host] = None
            with suppress(errors.AspenError):
                answers[host] = await peers.request(node, kind, body, timeout_s=_ANSWER_S)

        if self._peers is not None:
            async with trio.open_nursery() as nursery:
                for member in self._others().items():
                    nursery.start_soon(ask, self._peers, *member)
        return answers


async def _look_up(names: Any) -> list[HostAnswer]:
    return await trio.to_thread.run_sync(lambda: [look_up(*name) for name in names])


async def _groups_of(user: Any) -> list[str]:
    account = await trio.to_thread.run_sync(find_account, user)
    return list(account.groups) if account else []


class NameMismatches:
    """Keeps in `warnings` the grants whose account this host numbers otherwise."""

    def __init__(self) -> None:
        self._compared = 0, 0  # the rules' revision, and the period of _AGAIN_NS, that `warnings` are for
        self.warnings: list[conditions.Finding] = []

    async def refresh(self, core: AccessCore) -> None:
        """Compares again if a rule has changed, or a minute has passed. Raises Sealed."""
        users = core.opened().users
        host = core.host()
        if self._compared == (state := (users.revision, core.clock.monotonic_ns() // _AGAIN_NS)):
            return
        rules = [rule for rule in await users.all() if rule.account_name and rule.is_for(host)]
        answers = await _look_up([rule.account_name for rule in rules]) if rules else []
        mismatches = filter(
            None, (rule.mismatch("this host", answer) for rule, answer in zip(rules, answers, strict=True))
        )
        advice = "give the account the same number on all members, or grant each number with --host"
        self.warnings = [
            conditions.ACCOUNT_MISMATCH(text, advice, subject=conditions.HOST) for text in mismatches
        ][:_WARNINGS_MAX]
        self._compared = state
