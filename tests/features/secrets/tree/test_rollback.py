"""Rollbacks of secrets that were written and removed as files."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.secrets.core.kv.rollback import SecretRollback
from aspenfs.stored.rollback import Span
from tests.features.secrets.tree.user import User, as_root


async def rolled_back(user: User, name: str, before_write=None, **options) -> dict[str, str]:
    actions, caller = {}, CallerCredentials(None, user.uid, user.gid, user.pid)

    async def request(operation, path, data):
        if before_write and "data" in data:
            await before_write()
        return (await user.api.core.request(caller, operation, path, data)).data

    async def report(outcome):
        actions[outcome.name.decode().rpartition("/")[2]] = outcome.action

    await SecretRollback(request, "secret", name, **options).run(report)
    return actions


async def put(root: User, name: str, *values: str) -> int:
    """Returns the time of the last version."""
    for value in values:
        root.api.clock.advance_ms(1000)
        written = await root.api("update", f"secret/data/{name}", {"data": {"value": value}})
    return fields.time_ns(written.data, "created_time")


@pytest.mark.parametrize("content", [b'{\r\n  "b": 1.10,\r\n  "a": "x"\r\n}', b"\xff\0", b""])
def test_the_former_bytes_return_and_a_second_rollback_undoes_the_first(content: bytes) -> None:
    async def main(root: User) -> None:
        await root.write("secret/db", content)
        assert await rolled_back(root, "db") == {"db": "not kept"}
        await put(root, "db", "bad")
        for is_dry_run, wanted in (True, b"bad"), (False, content), (False, b"bad"):
            assert await rolled_back(root, "db", is_dry_run=is_dry_run) == {"db": "restored"}
            assert await root.read("secret/db") == wanted

    as_root(main)


def test_a_removed_folder_returns_for_a_user_who_may_undelete() -> None:
    async def main(root: User) -> None:
        for name in ("retired", "db", "db~", "sub/key"):
            await put(root, f"app/{name}", "1", name)
        for name, pause_s in ("retired", 1), ("db", 60), ("db~", 0), ("sub/key", 0):
            root.api.clock.advance_ms(1000 * pause_s)
            await root.unlink(f"secret/app/{name}")
        rules = {"secret/data/app/*": "read update", "secret/metadata/app/*": "read list"}
        for more, action in ({}, "failed"), ({"secret/undelete/app/*": "update"}, "restored"):
            user = await root.other(rules | more)
            assert await rolled_back(user, "app") == {"retired": "skipped", "db": action, "key": action}
        assert await root.read("secret/app/sub/key") == b"sub/key"
        with pytest.raises(errors.InvalidArgument, match="not empty"):
            await rolled_back(root, "app/")

    as_root(main)


def test_a_folder_goes_back_to_a_time_and_what_cannot_is_named() -> None:
    async def main(root: User) -> None:
        for name in ("early", "changed", "replaced", "busy", "destroyed", "withdrawn"):
            await put(root, f"app/{name}", "1")
        await root.unlink("secret/app/early")
        then_ns = await put(root, "app/same", "1")
        await put(root, "app/busy", *"abcdefghij")
        await root.unlink("secret/app/replaced")
        for name in ("destroyed", "withdrawn", "changed", "replaced", "new"):
            await put(root, f"app/{name}", "2", "3")
        await root.api("update", "secret/destroy/app/destroyed", {"versions": [1]})
        await root.api("update", "secret/delete/app/withdrawn", {"versions": [1]})
        assert await rolled_back(root, "app", to_ns=then_ns) == {
            **dict.fromkeys(("changed", "replaced"), "restored"),
            **dict.fromkeys(("busy", "destroyed"), "not kept"),
            "withdrawn": "failed",
            "same": "unchanged",
            "new": "skipped",
        }
        assert await root.read("secret/app/changed") == await root.read("secret/app/replaced") == b"1"

    as_root(main)


def test_a_concurrent_change_stays_and_like_version_copies_no_other_fields() -> None:
    async def main(root: User) -> None:
        await put(root, "db", "1", "2")
        theirs = {"data": {"value": "3"}, "options": {"like_version": 1}}
        actions = await rolled_back(root, "db", lambda: root.api("update", "secret/data/db", theirs))
        assert (actions, await root.read("secret/db")) == ({"db": "failed"}, b"3")

    as_root(main)


def undoing(root: User, name: str, before_deletion=None) -> SecretRollback:
    async def request(operation, path, data):
        if before_deletion and operation.value == "delete":
            await before_deletion()
        caller = CallerCredentials(None, root.uid, root.gid, root.pid)
        return (await root.api.core.request(caller, operation, path, data)).data

    return SecretRollback(request, "secret", name)


def test_an_undo_spares_a_namesake_a_concurrent_write_and_a_withdrawn_version() -> None:
    async def main(root: User) -> None:
        created_ns = await put(root, "db", "erased")
        await root.api("delete", "secret/metadata/db")
        await put(root, "db", "1")
        assert (await undoing(root, "db").undo_write(Span(1, 1), created_ns)).action == "failed"
        with pytest.raises(errors.InvalidArgument, match="check-and-set"):
            await undoing(root, "db", lambda: put(root, "db", "2")).undo_write(Span(1, 1))
        root.api.clock.advance_ms(1000)
        await root.api("update", "secret/delete/db", {"versions": [1]})
        assert "undelete it first" in (await undoing(root, "db").undo_write(Span(2, 2))).note
        assert await root.read("secret/db") == b"2"

    as_root(main)


def test_a_removal_is_not_undone_after_one_of_its_secrets_was_written() -> None:
    async def main(root: User) -> None:
        outcomes = []

        async def report(outcome):
            outcomes.append((outcome.name, outcome.action))

        await put(root, "app/a", "1")
        first_ns = await put(root, "app/b", "1")
        for name in "ab":
            await root.unlink(f"secret/app/{name}")
        written_ns = await put(root, "app/b", "2")
        await undoing(root, "app/").undo_removal(Span(first_ns, written_ns - 1), report)
        assert outcomes == [(b"secret/app/b", "failed")]

    as_root(main)
