"""Each call that changes a name is refused at once without its capability, and not only at close(2)."""

import os

import pytest

from aspenfs import errors
from tests.features.secrets.tree.user import REPLACE, as_root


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
