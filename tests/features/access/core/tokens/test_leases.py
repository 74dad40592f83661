"""Leases: what they began ends in time, with its token, or when somebody says so."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.request import DONE, JSON, CallerIdentity, SecretLease, SecretsResponse
from aspenfs.features.access.core.tokens.leases import SecretLeases
from tests.support.secrets.engines import ask, bench, run
from tests.support.secrets.leases import CALLER, Around, subject


def test_a_lease_ends_with_its_time_and_leaves_nothing() -> None:
    async def main() -> None:
        at = subject()
        id_ = await at.begin()
        assert id_.startswith("db/creds/app/")
        assert await at.after(59) == []
        assert await at.after(2) == ["db/revoke db/creds/app"]
        assert await at.after(100) == ["db/revoke db/creds/app"]
        assert at.place.storage.names() == []

    run(main)


def test_answers_without_a_lease_stay_as_they_are() -> None:
    async def main() -> None:
        at = subject()
        for answer in (DONE, SecretsResponse(data={}, lease=SecretLease(duration_s=5))):
            assert await at.leases.begin(answer, "db", "db/a", CALLER) is answer

    run(main)


def test_a_renewal_postpones_the_end() -> None:
    async def main() -> None:
        at = subject()
        id_ = await at.begin()
        assert await at.after(50) == []
        answer = await at.ask("renew", lease_id=id_, increment="2m")
        assert answer.lease == SecretLease(id=id_, duration_s=120, renewable=True)
        assert await at.after(110) == []
        looked = (await at.ask("lookup", lease_id=id_)).data
        assert looked is not None
        assert (looked["ttl"], looked["renewable"]) == (10, True)
        assert len(await at.after(11)) == 1
        with pytest.raises(errors.InvalidArgument, match="invalid lease"):
            await at.ask("renew", lease_id=id_)
        with pytest.raises(errors.InvalidArgument, match="not renewable"):
            await at.ask("renew", lease_id=await at.begin(renewable=False))

    run(main)


def test_renewals_do_not_go_on_for_ever() -> None:
    async def main() -> None:
        at = subject()
        id_ = await at.begin(duration_s=2_000_000)
        at.place.clock.advance_ms(1_000_000_000)
        answer = await at.ask("renew", lease_id=id_, increment=2_000_000)
        assert answer.lease is not None
        assert answer.lease.duration_s == 1_764_800

    run(main)


def test_leases_end_when_somebody_says_so_one_or_all_below_a_path() -> None:
    async def main() -> None:
        at = subject()
        one, _, _ = [await at.begin(path) for path in ("db/creds/a", "db/creds/a", "db/creds/ab")]
        assert (await ask(at.leases, "list", "lookup/db/creds")).data == {"keys": ["a/", "ab/"]}
        await at.ask("revoke", lease_id=one)
        assert at.ended == ["db/revoke db/creds/a"]
        await at.ask("revoke-prefix/db/creds/a")
        assert at.ended == ["db/revoke db/creds/a"] * 2
        assert (await ask(at.leases, "list", "lookup/db/creds")).data == {"keys": ["ab/"]}
        with pytest.raises(errors.InvalidArgument, match="missing prefix"):
            await at.ask("revoke-prefix")

    run(main)


def test_leases_end_with_the_token_that_began_them() -> None:
    async def main() -> None:
        at = subject()
        await at.begin("db/a")
        await at.begin("db/b", CallerIdentity(name="token t2", token="t2"))
        await at.leases.end_of_tokens(["t1"])
        assert at.ended == ["db/revoke db/a"]
        assert at.place.storage.names("token/") == ["t2/"]

    run(main)


def test_what_an_engine_fails_to_end_is_tried_again() -> None:
    async def main() -> None:
        at = subject()
        at.fails.append(True)
        first, second = await at.begin("db/a"), await at.begin("db/b")
        await at.leases.end_of_tokens(["t1"])
        assert await at.after(5) == []
        with pytest.raises(errors.InvalidArgument, match="does not answer"):
            await at.ask("revoke", lease_id=first)
        await at.ask("revoke-force", prefix=first.rpartition("/")[0])
        at.fails.clear()
        assert await at.after(60) == ["db/revoke db/b"]
        assert at.place.storage.names() == []
        await at.ask("revoke", lease_id=second)  # it is gone: that is what was wanted

    run(main)


def test_the_limit_of_its_mount_bounds_a_lease_and_each_renewal() -> None:
    async def main() -> None:
        place, around = bench(), Around(None)
        around.tuned = Tuning(bound_s=100)
        leases = SecretLeases(place.storage, place.clock, place.entropy, around)
        asked = SecretsResponse(lease=SecretLease(duration_s=500, renewable=True, revoke="x"))
        begun = await leases.begin(asked, "db", "db/a", CALLER)
        assert (begun.lease.duration_s, len(begun.warnings)) == (100, 1)
        place.clock.advance_ms(40_000)
        renewal = {"lease_id": begun.lease.id, "increment": 500}
        assert (await ask(leases, "update", "renew", renewal)).lease.duration_s == 60
        around.tuned = Tuning(bound_s=30)
        with pytest.raises(errors.InvalidArgument, match="past the max TTL"):
            await ask(leases, "update", "renew", renewal)

    run(main)


def test_a_lease_whose_engine_is_gone_ends_quietly() -> None:
    async def main() -> None:
        place = bench()

        async def end(path: str, data: JSON) -> None:
            raise errors.NotFound("nothing is mounted there")

        leases = SecretLeases(place.storage, place.clock, place.entropy, Around(end))
        await leases.begin(SecretsResponse(lease=SecretLease(duration_s=1, revoke="x")), "db", "db/a", CALLER)
        place.clock.advance_ms(3_000)
        await leases.tidy(place.clock.time_ns())
        assert place.storage.names() == []

    run(main)
