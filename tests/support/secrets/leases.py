"""`SecretLeases` on sealed storage in memory, with a record of what they revoke."""

from dataclasses import replace
from typing import Any, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretLease, SecretsResponse
from aspenfs.features.access.core.tokens.leases import LeaseHolder, SecretLeases
from tests.support.secrets.engines import Bench, ask, bench

CALLER = CallerIdentity(name="token t1", token="t1")


class Around:
    """Surroundings in which every mount exists and no token ends."""

    def __init__(self, end: Any) -> None:
        self.end_lease, self.tuned = end, Tuning()

    async def tuning(self, path: str) -> Tuning:
        return self.tuned

    async def holder(self, caller: CallerIdentity) -> LeaseHolder:
        return LeaseHolder(caller.token)

    async def revoke_tokens(self, prefix: str) -> None:
        pass


class Subject(NamedTuple):
    leases: SecretLeases
    place: Bench
    ended: list[str]
    fails: list[bool]  # whether the engine does, while it is not empty

    async def begin(self, path: str = "db/creds/app", caller: CallerIdentity = CALLER, **more: Any) -> str:
        lease = replace(SecretLease(duration_s=60, renewable=True, revoke="revoke", data={"n": path}), **more)
        answer = await self.leases.begin(
            SecretsResponse(data={}, lease=lease), path.split("/")[0], path, caller
        )
        assert answer.lease is not None
        return answer.lease.id

    async def ask(self, path: str, **data: Any) -> SecretsResponse:
        return await ask(self.leases, "update", path, data)

    async def after(self, seconds: int) -> list[str]:
        """What has ended by then."""
        self.place.clock.advance_ms(seconds * 1000)
        await self.leases.tidy(self.place.clock.time_ns())
        return self.ended


def subject() -> Subject:
    place, ended, fails = bench(), list[str](), list[bool]()

    async def end(path: str, data: JSON) -> None:
        if fails:
            raise errors.InvalidArgument("the database does not answer")
        ended.append(f"{path} {data['n']}")

    return Subject(SecretLeases(place.storage, place.clock, place.entropy, Around(end)), place, ended, fails)
