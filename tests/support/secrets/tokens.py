"""`Tokens` on sealed storage in memory, with a record of those that were revoked or expired."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.request import CallerIdentity, SecretsResponse
from aspenfs.features.access.core.tokens.tokens import Tokens
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.secrets.engines import Bench, ask, bench
from tests.support.state_machine.subject import FakeClock


class Subject(NamedTuple):
    tokens: Tokens
    clock: FakeClock
    store: MemoryStore
    ended: list[str]  # accessors
    place: Bench

    async def make(self, caller: CallerIdentity | None = None, path: str = "create", **data: Any) -> str:
        """A token by `caller`, or by root; what to show."""
        return str((await self.auth(caller, path, **data))["client_token"])

    async def auth(self, caller: CallerIdentity | None = None, path: str = "create", **data: Any) -> Any:
        who = caller or CallerIdentity(name="root", policies=("root",))
        return (await ask(self.tokens, "update", path, data, who)).auth

    async def ask(self, shown: str, operation: str, path: str, **data: Any) -> SecretsResponse:
        """As whoever shows a token."""
        return await ask(self.tokens, operation, path, data, await self.tokens.authenticate(shown))

    async def works(self, shown: str) -> bool:
        try:
            await self.tokens.authenticate(shown)
        except errors.AccessDenied:
            return False
        return True

    def advance_s(self, seconds: float) -> None:
        self.clock.advance_ms(int(seconds * 1000))

    async def tidy(self) -> None:
        await self.tokens.tidy(self.clock.time_ns())


def subject() -> Subject:
    place, ended = bench(), list[str]()

    async def end(accessors: Sequence[str]) -> None:
        ended.extend(accessors)

    tokens = Tokens(place.storage, place.clock, place.entropy, ended=end)
    return Subject(tokens, place.clock, place.store, ended, place)
