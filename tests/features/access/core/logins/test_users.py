"""Users: who the kernel reports, and which rules count where."""

from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.users import ID_MAX, UnixUsers
from aspenfs.features.access.core.request import CallerIdentity
from tests.support.secrets.engines import ask, bench, run
from tests.support.secrets.storages import Slow


def test_from_the_start_root_may_everything_and_others_have_default() -> None:
    async def main() -> None:
        users = UnixUsers(bench().storage)
        root = await users.identify(0, 0, 7, "web-1")
        assert (root.policies, root.uid, root.pid, root.entity) == (("root",), 0, 7, "root")
        other = await users.identify(1000, 0, 7, "web-1")
        assert (other.policies, other.entity) == (("default",), "")

    run(main)


def test_rules_count_for_their_uid_or_gid_on_their_hosts_and_add_up() -> None:
    async def main() -> None:
        users = UnixUsers(bench().storage)
        await ask(users, "create", "users/ann", {"uid": "1000", "policies": "a,B", "hosts": ["Web-*", "db"]})
        await ask(users, "create", "users/ops", {"gid": 50, "policies": ["ops"]})

        async def policies(uid: int, gid: int, host: str) -> str:
            return " ".join((await users.identify(uid, gid, None, host)).policies)

        assert await policies(1000, 100, "web-7") == "a b default"
        assert await policies(1000, 100, "db") == "a b default"
        assert await policies(1000, 100, "mail") == "default"
        assert await policies(1000, 50, "web-7") == "a b default ops"
        assert await policies(1001, 50, "mail") == "default ops"
        assert await policies(50, 1000, "web-7") == "default"
        assert (await users.identify(1000, 50, None, "WEB-7")).entity == "ann"
        assert (await users.identify(1001, 50, None, "web-7")).entity == ""

    run(main)


def test_a_change_on_one_node_counts_on_the_others_at_once() -> None:
    async def main() -> None:
        storage = bench().storage
        here, there = UnixUsers(storage), UnixUsers(storage)
        for policies in ("a", "b"):
            await ask(here, "update", "users/ann", {"uid": 1000, "policies": policies})
            assert policies in (await there.identify(1000, 1000, None, "x")).policies
        await ask(here, "delete", "users/ann")
        assert (await there.identify(1000, 1000, None, "x")).policies == ("default",)

    run(main)


def test_the_first_rule_can_be_changed_and_removed() -> None:
    async def main() -> None:
        users = UnixUsers(bench().storage)
        await ask(users, "update", "users/root", {"hosts": "admin"})
        assert (await users.identify(0, 0, None, "web")).policies == ("default",)
        assert (await users.identify(0, 0, None, "admin")).policies == ("root",)
        await ask(users, "delete", "users/root")
        assert (await users.identify(0, 0, None, "admin")).policies == ("default",)
        with pytest.raises(errors.NotFound):
            await ask(users, "list", "users/")

    run(main)


def test_only_root_gives_root() -> None:
    async def main() -> None:
        users = UnixUsers(bench().storage)
        admin = CallerIdentity(name="uid 7", policies=("admin",))
        with pytest.raises(errors.InvalidArgument, match="only a caller with the root policy"):
            await ask(users, "create", "users/me", {"uid": 7, "policies": ["ROOT"]}, admin)
        with pytest.raises(errors.InvalidArgument, match="only a caller with the root policy"):
            await ask(users, "update", "users/root", {"uid": 7}, admin)
        assert (await users.identify(7, 7, None, "x")).policies == ("default",)

    run(main)


def test_rules_are_listed_and_read() -> None:
    async def main() -> None:
        users = UnixUsers(bench().storage)
        assert not await users.exists("users/ann")
        await ask(users, "create", "users/ann", {"uid": 1})
        assert await users.exists("users/ann")
        assert (await ask(users, "list", "users")).data == {"keys": ["ann", "root"]}
        assert (await ask(users, "read", "users/ann")).data == {
            "name": "ann",
            "uid": 1,
            "gid": None,
            "policies": [],
            "hosts": ["*"],
        }

    run(main)


@pytest.mark.parametrize(
    "data",
    [
        {}, {"uid": -1}, {"uid": ID_MAX + 1}, {"uid": "ann"}, {"uid": True}, {"uid": 1, "gid": 1},
        {"policies": "a"}, {"uid": 1, "policy": "a"}, {"uid": 1, "hosts": {"a": 1}},
    ],
)  # fmt: skip
def test_what_cannot_be_read_is_refused(data: dict[str, Any]) -> None:
    async def main() -> None:
        users = UnixUsers(bench().storage)
        with pytest.raises(errors.InvalidArgument):
            await ask(users, "create", "users/ann", data)
        assert not await users.exists("users/ann")

    run(main)


@pytest.mark.parametrize("name", ["", "a b", "a/b", "ä*", "x" * 200])
def test_a_name_is_plain(name: str) -> None:
    async def main() -> None:
        with pytest.raises(errors.InvalidArgument, match="user name"):
            await ask(UnixUsers(bench().storage), "create", f"users/{name}", {"uid": 1})

    run(main)


class Counting:
    """Counts the rows that are opened."""

    def __init__(self, inner: Any) -> None:
        self._inner, self.opened = inner, 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    async def get_many(self, paths: Any) -> Any:
        self.opened += len(paths)
        return await self._inner.get_many(paths)


def test_a_node_reads_only_the_rules_that_have_changed() -> None:
    async def main() -> None:
        storage = Counting(bench().storage)
        writer, reader = UnixUsers(storage), UnixUsers(storage)
        for uid in range(1, 101):
            await ask(writer, "create", f"users/u{uid}", {"uid": uid, "policies": "a"})
            assert (await reader.identify(uid, uid, None, "n")).entity == f"u{uid}"
        assert storage.opened <= 2 * 101

    run(main)


def test_a_node_catches_up_with_any_number_of_changes_by_any_release() -> None:
    async def main() -> None:
        storage = bench().storage
        writer, reader = UnixUsers(Slow(storage)), UnixUsers(storage)

        async def names() -> list[str]:
            return [(await reader.identify(uid, uid, None, "n")).entity for uid in range(1, 51)]

        assert not any(await names())
        async with trio.open_nursery() as nursery:
            for uid in range(1, 51):
                nursery.start_soon(ask, writer, "create", f"users/u{uid}", {"uid": uid})
        assert await names() == [f"u{uid}" for uid in range(1, 51)]
        for uid in range(3, 51):
            await ask(writer, "delete", f"users/u{uid}")
        assert await names() == ["u1", "u2"] + [""] * 48
        await storage.commit({"user/u1": None, "changed": b""})  # as release 0.2.0 does
        await ask(writer, "update", "users/u2", {"uid": 3})
        assert await names() == ["", "", "u2"] + [""] * 47

    run(main)
