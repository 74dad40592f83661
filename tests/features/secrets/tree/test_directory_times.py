"""The times of directories in secrets/: what moves them, who sees them, and who may set them."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.state_machine import levels
from aspenfs.vfs.tree import SetAttr
from tests.features.secrets.tree.user import as_root

each_engine = pytest.mark.parametrize("mount", ["secret", "old", "keys"])


async def prepare(root, mount, level=levels.FOLDER_TIMES):
    await root.api.store.require_level(level)
    await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
    await root.mkdir(f"{mount}/app")
    await root.write(f"{mount}/app/db")


async def moved(user, paths, change):
    """Returns those of the directories whose time a change advances. None may go back."""
    before = [(await user.stat(path)).mtime_ns for path in paths]
    user.api.clock.advance_ms(10)
    await change
    after = [(await user.stat(path)).mtime_ns for path in paths]
    assert all(old <= new for old, new in zip(before, after, strict=True))
    return [path for path, old, new in zip(paths, before, after, strict=True) if old != new]


@each_engine
def test_only_a_name_in_a_directory_moves_its_time(mount):
    async def main(root):
        await prepare(root, mount)
        app = f"{mount}/app"
        paths = [mount, app, "sys"]
        assert await moved(root, paths, root.api("update", "auth/token/create", {})) == []
        assert await moved(root, paths, root.write(f"{app}/db", b"other")) == []
        assert await moved(root, paths, root.write(f"{app}/new")) == [app]
        assert await moved(root, paths, root.rename(f"{app}/new", f"{mount}/moved")) == [mount, app]
        assert await moved(root, paths, root.unlink(f"{mount}/moved")) == [mount]
        assert await moved(root, paths, root.mkdir(f"{app}/sub")) == [app]
        assert await moved(root, paths, root.rmdir(f"{app}/sub")) == [app]

    as_root(main)


def test_a_removed_directory_comes_and_goes_with_its_only_live_secret():
    async def main(root):
        await prepare(root, "secret")
        await root.unlink("secret/app/db")
        assert await moved(root, ["secret"], root.rmdir("secret/app"))
        assert await moved(root, ["secret"], root.api("update", "secret/undelete/app/db", {"versions": [1]}))
        assert not await moved(root, ["secret"], root.write("secret/app/second"))
        assert not await moved(root, ["secret"], root.api("delete", "secret/data/app/db"))
        assert await moved(root, ["secret"], root.api("delete", "secret/data/app/second"))

    as_root(main)


def test_a_move_to_another_engine_moves_the_time_of_the_former_directory():
    async def main(root):
        await prepare(root, "secret")
        await root.write("secret/app/db", b"second")  # its first version keeps the name's rows
        with pytest.raises(errors.CrossTree):
            await root.rename("secret/app/db", "old/db")
        await root.write("old/db", b"second")
        assert await moved(root, ["secret/app"], root.unlink("secret/app/db"))

    as_root(main)


def test_an_expiry_moves_the_time_once_it_is_recorded():
    async def main(root):
        await prepare(root, "secret")
        await root.api("update", "secret/metadata/app/db", {"delete_version_after": "1s"})
        await root.write("secret/app/db", b"brief")
        root.api.clock.advance_ms(2000)
        tidy = SecretsMaintenance(root.api.core).tidy(root.api.clock.time_ns())
        assert await moved(root, ["secret", "secret/app"], tidy) == ["secret/app"]

    as_root(main)


@each_engine
def test_a_set_time_stays_until_a_name_changes_and_needs_the_right_to_write_all(mount):
    async def main(root):
        await prepare(root, mount)
        app = f"{mount}/app"
        reader = await root.other({f"{mount}/*": "read list"})
        assert (await root.change(app, SetAttr(mtime_ns=5))).mtime_ns == 5
        await reader.change(app, SetAttr(mtime_ns=7))
        await root.write(f"{app}/db", b"other")
        assert (await reader.stat(app)).mtime_ns == 5
        assert await moved(reader, [app], root.write(f"{app}/new"))

    as_root(main)


@pytest.mark.parametrize(("mount", "values"), [("secret", "secret/data"), ("keys", "keys")])
def test_a_user_who_may_not_list_learns_only_of_the_names_in_their_rules(mount, values):
    async def main(root):
        await prepare(root, mount)
        app = f"{mount}/app"
        named = await root.other({f"{values}/app/db": "read"})
        blind = await root.other({f"{values}/app/*": "read"})
        for user in named, blind:
            assert not await moved(user, [app], root.write(f"{app}/hidden{user.uid}"))
        assert await moved(named, [app], root.unlink(f"{app}/db"))

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "old"])
def test_below_level_12_a_time_follows_its_engine_and_no_token(mount):
    async def main(root):
        await prepare(root, mount, levels.FOLDER_TIMES - 1)
        app = f"{mount}/app"
        assert not await moved(root, [app], root.api("update", "auth/token/create", {}))
        assert await moved(root, [app], root.unlink(f"{app}/db"))
        assert root.api.store.range(b"e/", b"e0") == []

    as_root(main)


@each_engine
def test_a_single_node_rises_to_keep_a_set_time_but_not_for_a_reader(mount):
    async def main(root):
        await prepare(root, mount, levels.FOLDER_TIMES - 1)
        app = f"{mount}/app"
        reader = await root.other({f"{mount}/*": "read list"})
        await reader.change(app, SetAttr(mtime_ns=7))
        assert root.api.store.level < levels.FOLDER_TIMES
        assert (await root.change(app, SetAttr(mtime_ns=5))).mtime_ns == 5

    as_root(main)
