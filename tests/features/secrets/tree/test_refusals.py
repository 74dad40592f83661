"""Each call that changes a name is refused at once without its capability, and not only at close(2)."""

import os

import pytest

from aspenfs import errors
from tests.features.secrets.tree.user import REPLACE, as_root
from tests.support.secrets.people import rule


@pytest.mark.parametrize("top", ["secret", "keys"])
def test_a_reader_changes_no_file_and_no_directory(top):
    async def main(root):
        await root.write(f"{top}/pin", b"1234")
        await root.mkdir(f"{top}/empty")
        await root.mkdir(f"{top}/app")
        await root.write(f"{top}/app/db", b"1")
        user = await root.other({"*": "read list"})
        for call in (
            lambda: user.mkdir(f"{top}/new"),
            lambda: user.rmdir(f"{top}/empty"),
            lambda: user.open(f"{top}/pin", os.O_RDWR),
            lambda: user.open(f"{top}/pin", REPLACE),
            lambda: user.open(f"{top}/new", REPLACE),
            lambda: user.rename(f"{top}/pin", f"{top}/new"),
            lambda: user.rename(f"{top}/app", f"{top}/new"),
        ):
            with pytest.raises(errors.AccessDenied):
                await call()
        assert await root.names(top) == ["app", "empty", "pin"]

    as_root(main)


@pytest.mark.parametrize("top", ["secret", "keys"])
def test_a_rename_needs_the_right_to_delete_its_source(top):
    async def main(root):
        await root.write(f"{top}/pin", b"1234")
        user = await root.other({"*": "create read update list"})
        with pytest.raises(errors.AccessDenied):
            await user.rename(f"{top}/pin", f"{top}/new")
        assert await root.names(top) == ["pin"]

    as_root(main)


def test_a_call_that_lacks_one_capability_is_denied_before_it_reveals_or_begins_anything():
    async def main(root):
        for path in ("secret/pin", "keys/pin"):
            await root.write(path, b"1234")
        await root.mkdir("secret/app")
        await root.write("secret/app/db", b"1")
        reader = await root.other({"*": "read list"})
        with pytest.raises(errors.AccessDenied):
            await reader.open(".metadata/secret/pin", os.O_WRONLY)
        with pytest.raises(errors.AccessDenied):
            await reader.tree.create(*await reader._entry("keys/pin"), 0o600, REPLACE | os.O_EXCL, reader)
        await root.write("secret/db", b'{"password": "1", "user": "app"}')
        fields = (await reader.stat("secret/db.d")).ino
        await root.api("update", f"sys/policies/acl/u{reader.uid}", {"policy": rule("*", "list")})
        with pytest.raises(errors.AccessDenied):
            await reader.tree.prepare_listing(fields)
        mover = await root.other({"*": "create read update delete"})
        with pytest.raises(errors.AccessDenied):  # after EXDEV, mv(1) would move only what it finds
            await mover.rename("secret/app", "secret/new")

    as_root(main)


def test_a_move_to_another_engine_removes_its_source_only_with_the_right_to_delete():
    async def main(root):
        await root.api("update", "sys/mounts/other", {"type": "kv", "options": {"version": "2"}})
        await root.write("secret/pin", b"1234")
        user = await root.other({"*": "create read update list"})
        with pytest.raises(errors.CrossTree):
            await user.rename("secret/pin", "other/pin")
        await user.write("other/pin", b"1234")
        with pytest.raises(errors.AccessDenied):
            await user.unlink("secret/pin")
        assert await root.read("secret/pin") == b"1234"

    as_root(main)
