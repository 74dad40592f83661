"""Which saves use up a version, and what they leave of the version before."""

import os
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.secrets.core.kv import json_text
from tests.features.secrets.tree.user import User, as_root


async def versions(root: User) -> dict:
    return (await root.api("read", "secret/metadata/db")).data["versions"]


async def overwrite(user: User, content: bytes) -> None:
    await user.write("secret/db", content)


async def by_temporary(user: User, content: bytes) -> None:
    await user.write("secret/sedX", content)
    await user.rename("secret/sedX", "secret/db")


async def by_backup(user: User, content: bytes) -> None:
    await user.rename("secret/db", "secret/db~")
    await user.write("secret/db", content)
    await user.unlink("secret/db~")


@pytest.mark.parametrize("save", [overwrite, by_temporary, by_backup])
def test_only_another_content_makes_a_version_and_the_former_stays_readable(save) -> None:
    async def main(root: User) -> None:
        await root.api("update", "secret/data/db", {"data": {"value": "one"}})
        for content in (b"one", b"two", b"two", b"two", b"one"):
            await save(root, content)
            assert await root.read("secret/db") == content
        kept = [await root.read(f".versions/secret/db/{number}") for number in await versions(root)]
        assert kept == [b"one", b"two", b"one"]
        assert "sedX" not in await root.names(".metadata/secret")

    as_root(main)


def test_the_same_content_is_a_version_by_api_for_a_blind_writer_after_removal_and_with_expiry() -> None:
    async def main(root: User) -> None:
        await overwrite(root, b"same")
        await root.api("update", "secret/data/db", {"data": {"value": "same"}})
        await overwrite(await root.other({"secret/data/db": "update"}), b"same")
        await root.unlink("secret/db")
        await overwrite(root, b"same")
        for lifetime in ("1h", "1h", "0s"):
            await root.api("update", "secret/metadata/db", {"delete_version_after": lifetime})
            await overwrite(root, b"same")
        assert len(await versions(root)) == 7

    as_root(main)


def test_a_save_keeps_the_expiry_of_the_former_version_and_undoes_no_removal() -> None:
    async def main(root: User) -> None:
        await root.api("update", "secret/metadata/db", {"delete_version_after": "1h"})
        await overwrite(root, b"1")
        first = (await versions(root))["1"]
        await by_backup(root, b"2")
        assert (await versions(root))["1"] == first
        await root.unlink("secret/db")
        await overwrite(root, b"3")
        with pytest.raises(errors.NotFound):
            await root.read(".versions/secret/db/2")

    as_root(main)


def test_an_earlier_truncation_yields_to_a_save_of_the_same_content() -> None:
    async def main(root: User) -> None:
        await overwrite(root, b"same")
        lock = await root.open("secret/db", os.O_WRONLY | os.O_TRUNC)
        await overwrite(root, b"same")
        await lock.release()
        assert (await root.read("secret/db"), len(await versions(root))) == (b"same", 1)

    as_root(main)


def test_a_slip_at_the_end_of_a_long_text_is_refused_after_parsing_it_only_a_few_times(monkeypatch) -> None:
    async def main(root: User) -> None:
        await overwrite(root, b'{"password": "old"}')
        file = await root.open("secret/db", os.O_WRONLY | os.O_TRUNC)
        starts = range(0, len(text), 4096)
        for start in starts[:-1]:
            await file.write(start, text[start : start + 4096])
        with pytest.raises(errors.InvalidArgument):
            await file.write(starts[-1], text[starts[-1] :])
        await file.release()
        assert await root.read("secret/db.d/password") == b"old"

    text = b"{" + b"".join(b'"name %d": "value",\n' % number for number in range(35_000)) + b"}\n"
    parse = Mock(wraps=json_text.can_be_completed)
    monkeypatch.setattr(json_text, "can_be_completed", parse)
    as_root(main)
    assert sum(len(call.args[0]) for call in parse.call_args_list) < 3 * len(text)


def test_a_rename_that_lacks_a_check_and_set_brings_back_a_secret_that_was_set_aside() -> None:
    async def main(root: User) -> None:
        await overwrite(root, b"old")
        await root.api("update", "secret/metadata/db", {"cas_required": True})
        await root.rename("secret/db", "secret/db.bak")
        with pytest.raises(errors.InvalidArgument):
            await by_temporary(root, b"new")
        assert await root.read("secret/db") == b"old"

    as_root(main)
