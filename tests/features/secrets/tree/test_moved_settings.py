"""A secret's expiry and custom metadata go along with it, or its move is refused."""

import itertools

import pytest

from aspenfs import errors
from tests.features.secrets.tree.user import User, as_root

EXPIRY = {"delete_version_after": "1h0m0s"}
OWNER = {"custom_metadata": {"owner": "ann"}}
NO_SETTINGS = {"delete_version_after": "0s", "custom_metadata": None}


async def write(root: User, name: str, settings: dict) -> None:
    await root.api("update", f"secret/metadata/{name}", settings)
    await root.api("update", f"secret/data/{name}", {"data": {"value": name}})


async def settings_of(root: User, name: str) -> dict:
    metadata = (await root.api("read", f"secret/metadata/{name}")).data
    return {field: metadata[field] for field in NO_SETTINGS}


@pytest.mark.parametrize("way", ["old new", "old old.bak new"])
@pytest.mark.parametrize("target_was_removed", [False, True])
def test_a_moved_secret_has_its_settings_and_expires_at_the_same_time(target_was_removed, way) -> None:
    async def main(root: User) -> None:
        if target_was_removed:
            await root.write("secret/new")
            await root.unlink("secret/new")
        await write(root, "old", EXPIRY | OWNER)
        root.api.core.clock.advance_ms(3_500_000)
        for source, target in itertools.pairwise(way.split()):
            await root.rename(f"secret/{source}", f"secret/{target}")
        assert (await root.read("secret/new"), await settings_of(root, "new")) == (b"old", EXPIRY | OWNER)
        root.api.core.clock.advance_ms(101_000)
        with pytest.raises(errors.NotFound):
            await root.read("secret/new")

    as_root(main)


@pytest.mark.parametrize("former_backup", [None, b"db", b"other"])
def test_a_backup_expires_with_the_version_that_it_holds(former_backup) -> None:
    async def main(root: User) -> None:
        if former_backup:
            await root.write("secret/db.bak", former_backup)
        await write(root, "db", EXPIRY)
        root.api.core.clock.advance_ms(3_500_000)
        await root.rename("secret/db", "secret/db.bak")
        assert await root.read("secret/db.bak") == b"db"
        root.api.core.clock.advance_ms(101_000)
        with pytest.raises(errors.NotFound):
            await root.read("secret/db.bak")

    as_root(main)


def test_a_backup_gets_no_settings_and_a_save_keeps_those_of_its_target() -> None:
    async def main(root: User) -> None:
        await write(root, "db", EXPIRY | OWNER)
        await write(root, "draft", {"delete_version_after": "1m", "custom_metadata": {"owner": "bob"}})
        await root.rename("secret/db", "secret/db.bak")
        await root.rename("secret/draft", "secret/db")
        assert await settings_of(root, "db.bak") == NO_SETTINGS
        assert await settings_of(root, "db") == EXPIRY | OWNER
        await root.write("secret/sedX")
        await root.unlink("secret/db")
        await root.rename("secret/sedX", "secret/db")
        assert await settings_of(root, "db") == EXPIRY | OWNER

    as_root(main)


@pytest.mark.parametrize("settings", [EXPIRY, OWNER])
@pytest.mark.parametrize("names", ["secret/a secret/b", "secret/a other/a", "secret/a/sub/db other/db"])
def test_a_move_by_copying_is_refused_while_it_would_lose_settings(settings, names, caplog) -> None:
    async def main(root: User) -> None:
        await root.api("update", "sys/mounts/other", {"type": "kv-v2"})
        await write(root, "a/sub/db", settings)
        await write(root, "a/plain", {"max_versions": 3})
        with pytest.raises(errors.NotPermitted):
            await root.rename(*names.split())
        assert "secret/a/sub/db would lose its expiry or custom metadata" in caplog.text
        caplog.clear()
        await root.unlink("secret/a/sub/db")
        with pytest.raises(errors.CrossTree):
            await root.rename("secret/a", "secret/b")

    as_root(main)
