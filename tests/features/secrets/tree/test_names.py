"""What is written goes to the name that its file has then, and neither hides nor undoes another value."""

import os

import pytest
import trio

from aspenfs import errors
from aspenfs.features.secrets.tree.tree import SecretsTree
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import put
from aspenfs.vfs.tree import SetAttr
from tests.features.secrets.tree.user import AREAS, REPLACE, User, as_root
from tests.support.secrets.memory_trail import Trail


@pytest.mark.parametrize("path", ["secret/a", "keys/a"])
def test_a_removed_file_does_not_come_back_at_its_close(path):
    async def main(root):
        user = await root.other({"secret/data/a": "create update delete", "keys/a": "create update delete"})
        file = await user.open(path, REPLACE)
        await user.unlink(path)
        await file.check_write()
        await file.write(0, b"scratch")
        await file.release()
        with pytest.raises(errors.NotFound):
            await root.stat(path)

    as_root(main)


@pytest.mark.parametrize("flags", [REPLACE, os.O_RDWR | os.O_CREAT | os.O_EXCL])
def test_an_open_file_follows_its_rename(flags):
    async def main(root):
        await root.write("secret/a", b"old")
        replaced, file = await root.open("secret/a", REPLACE), await root.open("secret/new", flags)
        await file.write(0, b"head")
        await file.commit()
        await root.rename("secret/new", "secret/a")
        for one, content in ((file, b"tail"), (replaced, b"late")):
            await one.write(4, content)
            await one.release()
        assert await root.read("secret/a") == b"headtail"
        with pytest.raises(errors.NotFound):
            await root.stat("secret/new")

    as_root(main)


def test_no_new_file_hides_the_fields_of_a_secret():
    async def main(root):
        await root.write("secret/db", b'{"user": "ann", "pin": "1"}')
        await root.write("secret/sudoers")
        for change, *paths in (
            (root.write, "secret/db.d/.pin.swp"),
            (root.mkdir, "secret/db.d/old"),
            (root.rename, "secret/sudoers", "secret/db.d/pin"),
        ):
            with pytest.raises(errors.AccessDenied):
                await change(*paths)
        await root.write("secret/sudoers.d/ann")
        assert await root.read("secret/db.d/user") == b"ann"

    as_root(main)


def test_a_secret_that_is_named_like_the_fields_of_another_is_listed_among_them():
    async def main(root):
        await root.write("secret/site.d", b"own")
        await root.write("secret/site", b"other")
        copied = {
            name: await root.read(f"secret/site.d/{name}") for name in await root.names("secret/site.d")
        }
        assert copied == {"%value": b"own", "value": b"other"}

    as_root(main)


def test_a_reader_is_not_told_that_its_chmod_has_closed_a_secret():
    async def main(root):
        await root.write("secret/db")
        reader = await root.other({"secret/data/db": "read"})
        await reader.change("secret/db", SetAttr(mode=0o600))
        with pytest.raises(errors.NotPermitted):
            await reader.change("secret/db", SetAttr(mode=0))

    as_root(main)


def test_a_listing_of_fields_is_audited_as_a_read():
    async def main(root):
        await root.write("secret/db", b'{"user": "ann"}')
        trail = root.api.core.audit = Trail()
        await root.tree.inodes.list_unaudited((await root.stat("secret/db.d")).ino)
        assert await root.names("secret/db.d") == ["user"]
        assert trail.take() == [("read", "ok", 0)]

    as_root(main)


@pytest.mark.parametrize("exists", [True, False])
def test_an_edit_of_a_key_does_not_undo_a_later_write(exists):
    async def main(root):
        if exists:
            await root.write("keys/a")
        file = await root.open("keys/a", os.O_RDWR | os.O_CREAT)
        for content in (b"1", b"2"):
            await file.write(0, content)
            await file.commit()
        await root.api("update", "keys/a", {"value": "faster"})
        await file.write(1, b"slower")
        with pytest.raises(errors.Conflict):
            await file.release()
        assert await root.read("keys/a") == b"faster"

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "old", "keys"])
def test_a_directory_outlasts_its_last_file_until_it_is_removed(mount):
    async def main(root):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        request = (
            ("secret/data/d/e/a", {"data": {}}) if mount == "secret" else (f"{mount}/d/e/a", {"value": "x"})
        )
        await root.api("update", *request)
        await root.unlink(f"{mount}/d/e/a")
        await root.write(f"{mount}/d/e/a")
        with pytest.raises(errors.DirectoryNotEmpty):
            await root.rmdir(f"{mount}/d/e")
        await root.unlink(f"{mount}/d/e/a")
        assert await root.names(f"{mount}/d") == ["e"]
        with pytest.raises(errors.AccessDenied):
            await (await root.other({f"{mount}/*": "read list"})).rmdir(f"{mount}/d/e")
        for path in (f"{mount}/d/e", f"{mount}/d"):
            await root.rmdir(path)
            with pytest.raises(errors.NotFound):
                await root.stat(path)
        if mount == "secret":
            request = "secret/undelete/d/e/a", {"versions": [2]}
        await root.api("update", *request)
        assert await root.read(f"{mount}/d/e/a") == b"x"

    as_root(main)


def test_a_directory_with_an_empty_one_or_a_new_file_is_not_removed():
    async def main(root):
        for path in ("secret/d", "secret/d/e"):
            await root.mkdir(path)
        await root.open("secret/d/e/a", REPLACE)
        for path in ("secret/d", "secret/d/e"):
            with pytest.raises(errors.DirectoryNotEmpty):
                await root.rmdir(path)

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "keys"])
def test_a_new_file_is_renamed_before_its_first_write(mount):
    async def main(root):
        file = await root.open(f"{mount}/a", REPLACE)
        await root.rename(f"{mount}/a", f"{mount}/b")
        await file.write(0, b"late")
        await file.release()
        assert await root.read(f"{mount}/b") == b"late"

    as_root(main)


def test_a_rename_of_a_key_shows_no_value_to_more_users():
    async def main(root):
        await root.api.store.txn([], [put(KEYS + b"private", b"old", 0, {"mode": 0o600})])
        with pytest.raises(errors.NotSupported):
            await root.rename("keys/private", "keys/backup")
        await root.write("keys/new", b"new")
        for source, target in (("read", "update"), ("update delete", "update"), ("read delete", "read")):
            user = await root.other({"keys/new": source, "keys/private": target})
            with pytest.raises(errors.AccessDenied):
                await user.rename("keys/new", "keys/private")
        await root.rename("keys/new", "keys/private")
        record = root.api.store.get(KEYS + b"private")
        assert (record.value, record.attributes["mode"], await root.names("keys")) == (
            b"new",
            0o600,
            ["private"],
        )

    as_root(main)


def test_a_key_has_the_time_of_its_last_write_here_and_in_kv():
    async def main(root):
        await root.api.store.txn([], [put(KEYS + b"a", b"1", 0, {"mtime": 5})])
        assert (await root.stat("keys/a")).mtime_ns == 5
        await root.write("keys/a", b"2")
        assert (await root.stat("keys/a")).mtime_ns == root.api.store.get(KEYS + b"a").attributes["mtime"] > 5

    as_root(main)


@pytest.mark.parametrize(
    ("written", "removed"),
    [
        *((name, name) for name in ("secret/job", "secret/job~", "flat/job", "keys/job")),
        ("secret/job", ".versions/secret/job/1"),
        ("secret/job", ".metadata/secret/job"),
    ],
)
def test_of_two_removals_of_one_name_one_finds_it_gone(written, removed):
    async def main(root: User) -> None:
        async def remove(user: User) -> None:
            try:
                await user.unlink(removed)
            except errors.NotFound:
                losers.append(user)

        await root.api("update", "sys/mounts/flat", {"type": "kv-v1"})
        await root.write(written)
        await root.write(f"{written}-other")
        other_tree = SecretsTree(root.api.core, AREAS, root.tree.statfs, new_event=trio.Event)
        losers = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(remove, root)
            nursery.start_soon(remove, User(root.api, other_tree, 0))
        assert len(losers) == 1
        await root.api("delete", written.replace("secret/", "secret/data/"))  # the API still succeeds

    as_root(main)
