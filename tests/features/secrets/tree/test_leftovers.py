"""What a rename leaves under the old name, and the deleted names that `aspen check` lists."""

import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.features.secrets.core.kv.rows import METADATA
from aspenfs.features.secrets.service.leftovers import send_leftovers
from tests.features.secrets.tree.user import User, as_root


async def restored(root: User, name: str) -> list[bytes]:
    """Returns the values that `undelete` brings back."""
    await root.api("update", f"secret/undelete/{name}", {"versions": [1, 2, 3]})
    return [await root.read(f".versions/secret/{name}/{one}") for one in await readable(root, name)]


async def readable(root: User, name: str) -> list[str]:
    versions = (await root.api("read", f"secret/metadata/{name}")).data["versions"]
    return [number for number, version in versions.items() if not version["destroyed"]]


@pytest.mark.parametrize("values", [[b"new"], [b"", b"new"]])
def test_a_source_without_another_value_leaves_nothing(values: list[bytes]) -> None:
    async def main(root: User) -> None:
        await root.api("update", "secret/data/db", {"data": {"value": "old"}})
        for value in values:
            await root.api("update", "secret/data/sedX", {"data": {"value": value.decode()}})
        await root.rename("secret/sedX", "secret/db")
        assert await root.names(".metadata/secret") == ["db"]
        assert await restored(root, "db") == [b"old", b"new"]

    as_root(main)


def test_older_versions_and_settings_stay_and_the_newest_moves() -> None:
    async def main(root: User) -> None:
        for name, value in (("a", b"1"), ("a", b"2"), ("set", b"3"), ("noted", b"4")):
            await root.write(f"secret/{name}", value)
        await root.api("update", "secret/metadata/set", {"max_versions": 3})
        await root.api("update", "secret/metadata/noted", {"custom_metadata": {"owner": "ops"}})
        for name in ("a", "set", "noted"):
            await root.rename(f"secret/{name}", "secret/b")
            with pytest.raises(errors.NotFound):
                await root.read(f"secret/{name}")
        assert [await restored(root, name) for name in ("a", "set", "noted")] == [[b"1"], [], []]
        assert await restored(root, "b") == [b"2", b"3", b"4"]

    as_root(main)


@pytest.mark.parametrize("names", ["db db~", "db away db"], ids=["backup", "moved back"])
def test_earlier_versions_keep_their_readers_if_the_secret_has_not_left(names) -> None:
    async def main(root: User) -> None:
        reader = await root.other({"secret/data/db": "read", "secret/metadata/db/*": "list"})
        for value in (b"1", b"2"):
            await root.write("secret/db", value)
        for old, new in itertools.pairwise(names.split()):
            await root.rename(f"secret/{old}", f"secret/{new}")
        assert await reader.read(".versions/secret/db/1") == b"1"

    as_root(main)


def test_saving_by_way_of_a_backup_keeps_the_history() -> None:
    async def main(root: User) -> None:
        await root.write("secret/db", b"1")
        for value in (b"2", b"3"):
            await root.rename("secret/db", "secret/db~")
            await root.write("secret/db", value)
        assert await restored(root, "db") == [b"1", b"2", b"3"]

    as_root(main)


def test_the_check_lists_deleted_copies_and_not_what_was_deleted_after_use() -> None:
    async def main(root: User) -> None:
        mounts = root.api.core.opened().mounts
        versions = mounts.engine((await mounts.table())["secret"]).versions
        hour_ns, pages = 3600 * 10**9, []
        # By name: how long it has lasted, and by how much its deletion follows its last update.
        deleted = {
            "a/sedX": (1, 1),
            ".db.swp": (hour_ns, 1),
            "renamed": (hour_ns, 0),
            "retired": (hour_ns, 1),
            "destroyed~": (1, 1),
        }
        for name in (*deleted, "db", "db.bak"):
            await root.api("update", f"secret/data/{name}", {"data": {"value": "v"}})
        for name, (lasted_ns, later_ns) in deleted.items():
            metadata = type(cached := await versions.metadata(name)).unpacked(cached.packed())
            version = metadata.versions[1]
            version.deletion_ns, metadata.updated_ns = version.created_ns, version.created_ns - later_ns
            version.created_ns -= lasted_ns
            await versions.storage.commit({METADATA + name: metadata.packed()})
        await versions.destroy("destroyed~", [1])

        async def item(page: list[str]) -> None:
            pages.extend(page)

        await send_leftovers(root.api.core, SimpleNamespace(item=item))
        assert pages == ["secret/.db.swp", "secret/a/sedX", "secret/renamed"]

    as_root(main)


@pytest.mark.parametrize("settings", ["config", "metadata/short"])
def test_the_check_does_not_list_a_secret_that_has_expired_soon(settings) -> None:
    async def main(root: User) -> None:
        await root.api("update", f"secret/{settings}", {"delete_version_after": "30s"})
        await root.api("update", "secret/data/short", {"data": {"value": "v"}})
        root.api.core.clock.advance_ms(31_000)
        with pytest.raises(errors.NotFound):
            await root.read("secret/short")
        item = AsyncMock()
        await send_leftovers(root.api.core, SimpleNamespace(item=item))
        item.assert_awaited_once_with([])

    as_root(main)
