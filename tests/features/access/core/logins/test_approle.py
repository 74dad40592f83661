"""AppRole: which programs can log in, how often, how long and from where, and what they get."""

from typing import Any, NamedTuple

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.approle import AppRoles
from aspenfs.features.access.core.logins.logins import described
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import (
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.tokens.tokens import Tokens
from tests.support.secrets.engines import Bench, ask, bench, run
from tests.support.secrets.storages import Slow


class Subject(NamedTuple):
    roles: AppRoles
    place: Bench

    async def data(self, operation: str, path: str, **data: Any) -> Any:
        return (await ask(self.roles, operation, path, data)).data

    async def secret(self, **data: Any) -> Any:
        return await self.data("update", "role/app/secret-id", **data)

    async def login(self, secret_id: str = "", remote: str = "", role_id: str = "") -> Any:
        """The `auth`, or None if it is refused."""
        role_id = role_id or (await self.data("read", "role/app/role-id"))["role_id"]
        caller = CallerIdentity(name="nobody", remote=remote)
        try:
            data = {"role_id": role_id, "secret_id": secret_id}
            login = await self.roles.login(SecretsRequest(SecretsOperation.UPDATE, "login", data, caller))
            return described(login, EngineMount("auth/approle", "approle", ""))
        except errors.InvalidArgument:
            return None


async def subject(**role: Any) -> Subject:
    place = bench()
    at = Subject(AppRoles(place.storage, place.clock, place.entropy), place)
    await at.data("create", "role/app", **role)
    return at


def test_a_login_needs_both_ids_and_makes_a_token_of_the_roles_kind() -> None:
    async def main() -> None:
        at = await subject(token_policies="web,db", token_ttl="20m", token_num_uses=5)
        secret_id = (await at.secret(metadata='{"host": "web-1"}'))["secret_id"]
        for wrong in ("", "x", secret_id[:-1]):
            assert await at.login(wrong) is None
        assert await at.login(secret_id, role_id="x") is None
        auth = await at.login(f" {secret_id}\n")
        other = bench(b"mount--2")
        tokens = Tokens(other.storage, other.clock, other.entropy)
        made = (await tokens.login(SecretsResponse(auth=auth), "auth/approle/login")).auth
        assert made["policies"] == ["db", "default", "web"]
        assert made["metadata"] == {"host": "web-1", "role_name": "app"}
        assert (made["lease_duration"], made["num_uses"], made["orphan"]) == (1200, 5, True)
        assert (await tokens.authenticate(made["client_token"])).entity == "approle:app"

    run(main)


def test_logins_with_a_secret_id_are_counted_exactly() -> None:
    async def main() -> None:
        at = await subject(secret_id_num_uses=3)
        secret_id = (await at.secret())["secret_id"]
        nodes = [
            at._replace(roles=AppRoles(Slow(at.place.storage), at.place.clock, at.place.entropy))
            for _ in range(2)
        ]
        logins = list[Any]()

        async def login() -> None:
            logins.append(await nodes[len(logins) % 2].login(secret_id))

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(login)
        assert sum(auth is not None for auth in logins) == 3
        assert at.place.storage.names("secret/") == []
        assert at.place.storage.names("secret-accessor/") == []

    run(main)


async def at_once(at, *requests):
    """Sends each request from a node of its own; all read the role before any commits."""
    async with trio.open_nursery() as nursery:
        for request in requests:
            roles = AppRoles(Slow(at.place.storage), at.place.clock, at.place.entropy)
            nursery.start_soon(ask, roles, *request)


def test_of_two_new_role_ids_at_once_only_the_later_one_logs_in():
    async def main():
        at = await subject()
        secret_id = (await at.secret())["secret_id"]
        await at_once(at, *(("update", "role/app/role-id", {"role_id": one}) for one in "ab"))
        working = [one for one in "ab" if await at.login(secret_id, role_id=one)]
        assert working == [(await at.data("read", "role/app/role-id"))["role_id"]]
        assert len(at.place.storage.names("id/")) == 1

    run(main)


def test_two_changes_of_a_role_at_once_both_count():
    async def main():
        at = await subject(token_policies="admin")
        await at_once(
            at, ("update", "role/app", {"token_policies": "web"}), ("update", "role/app", {"token_ttl": 60})
        )
        role = await at.data("read", "role/app")
        assert (list(role["token_policies"]), role["token_ttl"]) == (["web"], 60)

    run(main)


def test_a_former_role_id_that_an_older_release_left_behind_does_not_log_in():
    async def main():
        at = await subject(role_id="former")
        secret_id, storage = (await at.secret())["secret_id"], at.place.storage
        (former,) = storage.names("id/")
        await at.data("update", "role/app/role-id", role_id="present")
        await storage.commit({f"id/{former}": b"app"})
        assert await at.login(secret_id, role_id="former") is None
        assert await at.login(secret_id, role_id="present")

    run(main)


def test_a_secret_id_ends_with_its_ttl_and_is_removed() -> None:
    async def main() -> None:
        at = await subject(secret_id_ttl="1m")
        secrets = [(await at.secret())["secret_id"] for _ in range(100)]
        at.place.clock.advance_ms(59_000)
        assert await at.login(secrets[0])
        at.place.clock.advance_ms(1_000)
        assert await at.login(secrets[0]) is None
        at.place.clock.advance_ms(2_000)
        await at.roles.tidy(at.place.clock.time_ns())
        assert at.place.storage.names() == ["id/", "key", "role/"]

    run(main)


def test_logins_are_bound_to_addresses() -> None:
    async def main() -> None:
        at = await subject(secret_id_bound_cidrs="10.0.0.0/8,fd00::/8", token_bound_cidrs="10.0.0.0/8")
        wide = (await at.secret())["secret_id"]
        narrow = (await at.secret(cidr_list=["10.1.0.0/16"]))["secret_id"]
        cases = {
            "10.1.2.3": "wn",
            "10.2.2.3": "w",
            "::ffff:10.1.2.3": "wn",
            "fd00::1": "w",
            "9.9.9.9": "",
            "": "",
        }
        for remote, allowed in cases.items():
            assert bool(await at.login(wide, remote)) is ("w" in allowed), remote
            assert bool(await at.login(narrow, remote)) is ("n" in allowed), remote
        assert (await at.login(wide, "10.0.0.1"))["bound_cidrs"] == ["10.0.0.0/8"]
        with pytest.raises(errors.InvalidArgument, match="cidr_list"):
            await at.secret(cidr_list="11.0.0.0/16")

    run(main)


def test_a_role_that_is_gone_takes_its_secret_ids_along() -> None:
    async def main() -> None:
        at = await subject()
        role_id = (await at.data("read", "role/app/role-id"))["role_id"]
        secrets = [(await at.secret())["secret_id"] for _ in range(150)]
        await at.data("delete", "role/app")
        assert await at.login(secrets[0], role_id=role_id) is None
        assert at.place.storage.names() == ["key"]
        await at.data("create", "role/app")
        assert await at.login(secrets[0]) is None

    run(main)


def test_secret_ids_are_looked_up_listed_and_destroyed() -> None:
    async def main() -> None:
        at = await subject()
        made = await at.secret(metadata={"a": "b"}, num_uses=4, ttl="1h")
        accessor = made["secret_id_accessor"]
        assert (await at.data("list", "role/app/secret-id")) == {"keys": [accessor]}
        by_id = await at.data("update", "role/app/secret-id/lookup", secret_id=made["secret_id"])
        by_accessor = await at.data(
            "update", "role/app/secret-id-accessor/lookup", secret_id_accessor=accessor
        )
        assert by_id == by_accessor
        assert (by_id["secret_id_num_uses"], by_id["secret_id_ttl"], by_id["metadata"]) == (
            4,
            3600,
            {"a": "b"},
        )
        assert made["secret_id"] not in str(by_id)
        await at.data("update", "role/app/secret-id-accessor/destroy", secret_id_accessor=accessor)
        assert await at.login(made["secret_id"]) is None
        assert await at.data("update", "role/app/secret-id/lookup", secret_id=made["secret_id"]) is None
        with pytest.raises(errors.NotFound):
            await at.data("update", "role/app/secret-id-accessor/lookup", secret_id_accessor=accessor)

        await at.data("update", "role/app/custom-secret-id", secret_id="my own")
        assert await at.login("my own")
        with pytest.raises(errors.InvalidArgument, match="already registered"):
            await at.data("update", "role/app/custom-secret-id", secret_id="my own")
        await at.data("update", "role/app/secret-id/destroy", secret_id="my own")
        assert await at.login("my own") is None

    run(main)


def test_role_ids_can_be_chosen_and_belong_to_one_role() -> None:
    async def main() -> None:
        at = await subject(role_id="first")
        secret_id = (await at.secret())["secret_id"]
        await at.data("update", "role/app/role-id", role_id="second")
        assert await at.login(secret_id, role_id="first") is None
        assert await at.login(secret_id, role_id="second")
        with pytest.raises(errors.InvalidArgument, match="another role"):
            await at.data("create", "role/b", role_id="second")
        await at.data("create", "role/b", role_id="first")

    run(main)


def test_fields_of_a_role_are_read_and_written_alone() -> None:
    async def main() -> None:
        at = await subject(policies=["B", "a"], period=60)
        role = await at.data("read", "role/APP")
        assert (role["token_policies"], role["policies"], role["token_period"]) == (
            ["a", "b"],
            ["a", "b"],
            60,
        )
        assert await at.data("list", "role") == {"keys": ["app"]}
        await at.data("update", "role/app/token-ttl", token_ttl="1h")
        assert await at.data("read", "role/app/token-ttl") == {"token_ttl": 3600}
        await at.data("delete", "role/app/token-ttl")
        assert await at.data("read", "role/app/token-ttl") == {"token_ttl": 0}
        await at.data("update", "role/app/secret-id-ttl", secret_id_ttl=60)
        assert (await at.secret())["secret_id_ttl"] == 60

    run(main)


@pytest.mark.parametrize(
    "data",
    [
        {"token_policies": "root"}, {"bind_secret_id": False}, {"token_ttl": "x"}, {"secret_id_num_uses": -1},
        {"secret_id_bound_cidrs": "10.0.0.0/33"}, {"token_ttl": 2, "token_max_ttl": 1},
        {"policies": "a", "token_policies": "b"}, {"local_secret_ids": True}, {"role_id": ""},
        {"token_type": "batch", "token_num_uses": 1},
    ],
)  # fmt: skip
def test_what_cannot_be_is_refused(data: dict[str, Any]) -> None:
    async def main() -> None:
        at = await subject()
        before = await at.data("read", "role/app")
        for path in ("role/app", "role/new"):
            with pytest.raises(errors.InvalidArgument):
                await at.data("update", path, **data)
        assert await at.data("read", "role/app") == before
        assert not await at.roles.exists("role/new")

    run(main)


@pytest.mark.parametrize(
    "data",
    [{"num_uses": 9}, {"num_uses": 0}, {"ttl": "2h"}, {"ttl": 0}, {"metadata": "{"}, {"metadata": [1]}],
)
def test_a_secret_id_is_held_to_the_limits_of_its_role(data: dict[str, Any]) -> None:
    async def main() -> None:
        at = await subject(secret_id_num_uses=3, secret_id_ttl="1h")
        with pytest.raises(errors.InvalidArgument):
            await at.secret(**data)
        assert at.place.storage.names("secret/") == []

    run(main)
