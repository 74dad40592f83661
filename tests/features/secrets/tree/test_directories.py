"""The directories that mkdir(2) stores, as two mounts see them."""

import stat

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.storage import ENTRIES, ENTRIES_END
from aspenfs.features.secrets.core.kv.directories import StoredDirectories
from aspenfs.features.secrets.tree.tree import SecretsTree
from tests.features.secrets.tree.user import AREAS, User, as_root

each_engine = pytest.mark.parametrize("mount", ["secret", "old", "keys"])


def elsewhere(user):
    return User(user.api, SecretsTree(user.api.core, AREAS, tuple, new_event=trio.Event), user.uid)


@each_engine
def test_one_of_two_mounts_makes_a_directory_and_the_other_removes_it(mount):
    async def main(root):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        users, path, winners = (root, elsewhere(root)), f"{mount}/lock", []

        async def take(user):
            try:
                await user.mkdir(path)
                winners.append(user)
            except errors.AlreadyExists:
                pass

        for _ in range(3):
            async with trio.open_nursery() as nursery:
                for user in users:
                    nursery.start_soon(take, user)
            (loser,) = set(users) - {winners.pop()}
            assert not winners
            assert await loser.names(mount) == ["lock"]
            await root.write(f"{path}/pid")
            await root.unlink(f"{path}/pid")
            await root.mkdir(f"{path}/below")
            with pytest.raises(errors.DirectoryNotEmpty):
                await users[1].rmdir(path)
            for one in (f"{path}/below", path):
                await users[1].rmdir(one)
            for user in users:
                with pytest.raises(errors.NotFound):
                    await user.stat(path)

    as_root(main)


def test_a_listing_has_each_name_once_and_the_api_lists_only_secrets():
    async def main(root):
        for name in ("d", "d/a", "d/b", "d/c", "d/e", "d/e/f"):
            await root.mkdir(f"secret/{name}")
        for name in ("a", "b/x", "b-", "d"):
            await root.api("update", f"secret/data/d/{name}", {"data": {}})
        assert await elsewhere(root).names("secret/d") == ["a", "b", "b-", "c", "d", "e"]
        assert (await root.api("list", "secret/metadata/d")).data["keys"] == ["a", "b-", "b/", "d"]
        await root.mkdir("keys/%empty")
        await root.mkdir("keys/\udcff")
        await root.rmdir("keys/\udcff")
        assert await elsewhere(root).names("keys") == ["%empty"]

    as_root(main)


def test_a_directory_needs_the_right_to_create_and_hides_no_secret():
    async def main(root):
        await root.mkdir("secret/private")
        await root.write("secret/db")
        reader = await root.other({"secret/*": "read"})
        for call, *paths in (
            (reader.mkdir, "secret/a"),
            (reader.rmdir, "secret/private"),
            (reader.names, "secret"),
        ):
            with pytest.raises(errors.AccessDenied):
                await call(*paths)
        creator = elsewhere(await root.other({"secret/data/db": "create", "secret/data/later": "create"}))
        with pytest.raises(errors.NotFound):
            await creator.stat("secret/private")
        with pytest.raises(errors.AlreadyExists):
            await creator.mkdir("secret/db")
        await creator.mkdir("secret/later")
        await root.api("update", "secret/data/later", {"data": {"value": "x"}})
        await elsewhere(await root.other({"secret/data/db/*": "create"})).mkdir("secret/db")
        assert [await root.read(f"secret/{name}") for name in ("db", "later")] == [b"x"] * 2

    as_root(main)


def test_without_the_right_to_delete_only_its_maker_removes_a_directory():
    async def main(root):
        maker, other = [await root.other({"secret/*": "create list"}) for _ in range(2)]
        await maker.mkdir("secret/lock")
        with pytest.raises(errors.AccessDenied):
            await other.rmdir("secret/lock")
        await elsewhere(maker).rmdir("secret/lock")
        await other.mkdir("secret/lock")

    as_root(main)


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_tokens_without_a_name_are_different_makers(kind, monkeypatch):
    async def main(root):
        rules = 'path "secret/*" { capabilities = ["create", "list"] }'
        await root.api("update", "sys/policies/acl/locker", {"policy": rules})
        maker, other = [await root.other({}) for _ in range(2)]
        tokens = {}
        for user in (maker, other):
            root.api.clock.advance_ms(1)
            made = await root.api("update", "auth/token/create", {"policies": ["locker"], "type": kind})
            tokens[user.uid] = CallerCredentials(token=made.auth["client_token"])
        authorizer = root.api.core.authorizer  # as for the users of two clients
        monkeypatch.setattr(root.api.core, "authorizer", lambda one: authorizer(tokens.get(one.uid, one)))
        await maker.mkdir("secret/lock")
        with pytest.raises(errors.AccessDenied):
            await other.rmdir("secret/lock")
        await maker.rmdir("secret/lock")

    as_root(main)


def test_a_maker_does_not_remove_the_directory_that_another_has_made_meanwhile(monkeypatch):
    async def main(root):
        maker, other = [await root.other({"secret/*": "create list"}) for _ in range(2)]
        await maker.mkdir("secret/lock")
        remove = StoredDirectories.remove

        async def late(*arguments, **options):
            monkeypatch.undo()
            await elsewhere(root).rmdir("secret/lock")
            await elsewhere(other).mkdir("secret/lock")
            await remove(*arguments, **options)

        monkeypatch.setattr(StoredDirectories, "remove", late)
        with pytest.raises(errors.AccessDenied):
            await maker.rmdir("secret/lock")
        assert await elsewhere(root).names("secret") == ["lock"]

    as_root(main)


def test_a_removed_directory_returns_with_a_secret_and_leaves_no_name_without_its_history():
    async def main(root):
        await root.mkdir("secret/gone")
        for name in "ab":
            await root.write(f"secret/gone/{name}")
            await root.unlink(f"secret/gone/{name}")
        await root.rmdir("secret/gone")
        await root.api("update", "secret/undelete/gone/a", {"versions": [1]})
        await root.unlink("secret/gone/a")
        assert stat.S_ISDIR((await root.stat("secret/gone")).mode)  # an editor is about to write it again
        for name in "ab":
            with pytest.raises(errors.NotFound):
                await elsewhere(root).stat("secret/gone")
            await root.api("delete", f"secret/metadata/gone/{name}")
        assert not [key for key, _ in root.api.store.range(ENTRIES, ENTRIES_END) if b"gone" in key]

    as_root(main)


@pytest.mark.parametrize("mount", ["secret", "keys"])
def test_a_refused_write_does_not_reveal_a_directory(mount):
    async def main(root):
        await root.mkdir(f"{mount}/private")
        await root.mkdir(f"{mount}/filled")
        await root.write(f"{mount}/filled/a")
        await root.write(own := f"{mount}/own")
        user = await root.other({"secret/data/own": "read update delete", "keys/own": "read update delete"})
        for name in ("private", "filled", "missing"):
            for call, *paths in ((user.write,), (user.link, own), (user.rename, own)):
                with pytest.raises(errors.AccessDenied):
                    await call(*paths, f"{mount}/{name}")

    as_root(main)


async def put(user, *names):
    for name in names:
        response = await user.api("update", f"secret/data/{name}", {"data": {"value": name}})
    return response.warnings


async def listed(user, path):
    names = await user.names(path)
    found = await user.tree.lookup_all((await user.stat(path)).ino, [one.encode() for one in names])
    return [name for name, attr in zip(names, found, strict=True) if attr]


def test_a_file_can_take_the_name_of_a_folder_that_another_mount_has_removed():
    async def main(root):
        await put(root, "app/db")
        await root.unlink("secret/app/db")
        await root.rmdir("secret/app")
        assert await listed(elsewhere(root), "secret") == []
        await elsewhere(root).write("secret/app")
        assert await root.read("secret/app") == b"x"

    as_root(main)


def test_deleted_secrets_hide_neither_a_file_nor_its_fields():
    async def main(root):
        await put(root, "db", "db/a", "db.d/a")
        await root.unlink("secret/db/a")
        await root.unlink("secret/db.d/a")
        assert await root.read("secret/db") == await root.read("secret/db.d/value") == b"db"
        assert await listed(root, "secret") == ["db"]

    as_root(main)


def test_a_folder_with_its_own_value_is_copied_and_removed_in_either_order():
    async def main(root):
        for names in (("%value", "a"), ("a", "%value")):
            await root.mkdir("secret/db")
            for name in names:
                await root.write(f"secret/db/{name}")
                folder = await root.stat("secret/db")
                assert stat.S_ISDIR(folder.mode)
            for name in names:
                await root.tree.unlink_by(folder.ino, name.encode(), root)
                assert stat.S_ISDIR((await root.tree.getattr(folder.ino)).mode)
            await root.rmdir("secret/db")
            assert await listed(root, "secret") == []

    as_root(main)


def test_only_the_write_that_hides_a_file_warns_and_only_those_who_may_know_it():
    async def main(root):
        assert await put(root, "db", "db/deep/a")
        assert not await put(root, "db/b")
        for name in ("db/deep/a", "db/b"):
            await root.api("delete", f"secret/data/{name}")
        assert (await root.api("update", "secret/undelete/db/b", {"versions": [1]})).warnings
        await put(root, "hidden")
        user = await root.other({"secret/data/hidden/*": "create"})
        caller, data = CallerCredentials(uid=user.uid, gid=user.gid), {"data": {}}
        assert not (
            await root.api.core.request(caller, SecretsOperation.UPDATE, "secret/data/hidden/a", data)
        ).warnings

    as_root(main)


@pytest.mark.parametrize("data", ["secret/data", "old", "keys"])
def test_the_way_has_only_the_existing_names_that_rules_spell_out(data):
    async def main(root):
        await root.api("update", "sys/mounts/old", {"type": "kv-v1"})
        top = data.partition("/")[0]
        for name in ("a/own", "a/other", "a/denied", "b/own", "c/any"):
            await root.api("update", f"{data}/{name}", {"data": {}} if "/" in data else {"value": "x"})
        rules = {"a/own": "read", "a/missing": "read", "a/denied": "deny", "+/own": "read", "c/*": "read"}
        user = await root.other({f"{data}/{path}": words for path, words in rules.items()})
        assert [await listed(user, top + path) for path in ("", "/a", "/c")] == [["a", "c"], ["own"], []]

    as_root(main)


def test_a_directory_that_has_held_very_many_secrets_is_removed_and_can_come_back():
    async def main(root):
        for number in range(1_100):
            await root.api("update", f"secret/data/big/{number}", {"data": {"value": "x"}})
            await root.api("delete", f"secret/data/big/{number}")
        await root.api("update", "secret/data/big/last", {"data": {"value": "x"}})
        with pytest.raises(errors.DirectoryNotEmpty):
            await root.rmdir("secret/big")
        await root.unlink("secret/big/last")
        await root.rmdir("secret/big")
        for user in root, elsewhere(root):
            with pytest.raises(errors.NotFound):
                await user.stat("secret/big")
        await root.api("update", "secret/undelete/big/999", {"versions": [1]})
        assert await root.read("secret/big/999") == b"x"

    as_root(main)
