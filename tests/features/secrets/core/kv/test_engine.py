"""KV version 2 by Vault's paths: versions, check-and-set, deletion, pruning, metadata."""

import re
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsResponse
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.secrets.core.kv.engine import merged
from tests.features.secrets.core.kv.api import Kv
from tests.support.secrets.engines import run

Ask = Callable[..., Awaitable[SecretsResponse]]


def test_each_write_makes_a_version_and_former_ones_can_be_read() -> None:
    async def main() -> None:
        kv = Kv()
        assert [await kv.write("app/db", {"user": "a", "n": number}) for number in (1, 2)] == [1, 2]
        assert await kv.read("app/db") == {"user": "a", "n": 2}
        assert await kv.read("app/db", 1) == {"user": "a", "n": 1}
        for path, version in (("app/db", 3), ("app", 0), ("app/db/x", 0)):
            with pytest.raises(errors.NotFound):
                await kv.read(path, version)

    run(main)


@pytest.mark.parametrize(
    ("fields", "content"),
    [
        ({"value": "päss\n"}, "päss\n".encode()),
        ({"value": "/w==", "encoding": "base64"}, b"\xff"),
        ({"value": "aGk=", "encoding": "base64"}, b'{"value": "aGk=", "encoding": "base64"}\n'),
        ({"value": "x", "other": None}, b'{"value": "x", "other": null}\n'),
        ({"value": 1}, b'{"value": 1}\n'),
        ({}, b"{}\n"),
        ({"value": "\ud800"}, b'{"value": "\\ud800"}\n'),
    ],
)
def test_fields_come_back_as_they_were_and_a_single_value_is_a_files_bytes(
    fields: Any, content: bytes
) -> None:
    async def main() -> None:
        kv = Kv()
        await kv.write("a", fields)
        assert await kv.read("a") == fields
        found = await kv.engine.versions.read("a")
        assert found is not None
        assert found.value is not None
        assert found.value.content == content

    run(main)


def test_check_and_set() -> None:
    async def main() -> None:
        kv = Kv()
        assert await kv.write("a", {}, cas=0) == 1
        for wrong in (0, 2, -1):
            with pytest.raises(errors.InvalidArgument, match="did not match the current version"):
                await kv.write("a", {}, cas=wrong)
        assert await kv.write("a", {}, cas="1") == 2
        await kv("update", "metadata/a", {"cas_required": True})
        with pytest.raises(errors.InvalidArgument, match="parameter required"):
            await kv.write("a", {})
        await kv("update", "config", {"cas_required": "true"})
        with pytest.raises(errors.InvalidArgument, match="parameter required"):
            await kv.write("new", {})

    run(main)


def test_of_many_that_set_the_same_version_at_once_one_wins() -> None:
    async def main() -> None:
        kv = Kv()
        won: list[int] = []

        async def attempt(number: int) -> None:
            try:
                await kv.write("a", {"by": number}, cas=0)
                won.append(number)
            except errors.InvalidArgument:
                pass

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(attempt, number)
        assert len(won) == 1
        assert await kv.read("a") == {"by": won[0]}

    run(main)


def test_a_deleted_version_is_not_readable_until_it_is_undeleted() -> None:
    async def main() -> None:
        kv = Kv()
        for number in (1, 2):
            await kv.write("a", {"n": number})
        await kv("delete", "data/a")
        response = await kv("read", "data/a")
        assert response.status == 404
        assert response.data is not None
        assert response.data["data"] is None
        assert response.data["metadata"]["deletion_time"]
        assert await kv.read("a", 1) == {"n": 1}
        await kv("update", "delete/a", {"versions": [1, 9]})
        assert await kv.read("a", 1) is None
        await kv("update", "undelete/a", {"versions": "1,2"})
        assert [await kv.read("a", number) for number in (1, 2)] == [{"n": 1}, {"n": 2}]
        await kv("delete", "data/absent")  # as in Vault, no error

    run(main)


def test_destroy_removes_the_ciphertext_and_nothing_brings_it_back() -> None:
    async def main() -> None:
        kv = Kv()
        await kv.write("a", {"n": 1})
        await kv.write("a", {"n": 2})
        await kv("update", "destroy/a", {"versions": [1]})
        assert kv.rows() == 1
        await kv("update", "undelete/a", {"versions": [1]})
        assert await kv.read("a", 1) is None
        metadata = await kv("read", "metadata/a")
        assert metadata.data is not None
        assert metadata.data["versions"]["1"]["destroyed"]

    run(main)


def test_only_the_newest_versions_are_kept() -> None:
    async def main() -> None:
        kv = Kv()
        await kv("update", "metadata/a", {"max_versions": 3})
        for number in range(1, 6):
            await kv.write("a", {"n": number})
        metadata = await kv("read", "metadata/a")
        assert metadata.data is not None
        assert (metadata.data["oldest_version"], metadata.data["current_version"]) == (3, 5)
        assert kv.rows() == 3
        with pytest.raises(errors.NotFound):
            await kv.read("a", 2)
        for number in range(12):
            await kv.write("b", {"n": number})
        assert kv.rows() == 3 + 10

    run(main)


def test_patch_merges_into_the_newest_version() -> None:
    async def main() -> None:
        kv = Kv()
        with pytest.raises(errors.NotFound):
            await kv("patch", "data/a", {"data": {"x": 1}})
        await kv.write("a", {"x": 1, "deep": {"y": 1, "z": 2}})
        response = await kv("patch", "data/a", {"data": {"x": None, "deep": {"y": 3}}, "options": {"cas": 1}})
        assert response.data is not None
        assert response.data["version"] == 2
        assert await kv.read("a") == {"deep": {"y": 3, "z": 2}}
        with pytest.raises(errors.InvalidArgument, match="did not match"):
            await kv("patch", "data/a", {"data": {}, "options": {"cas": 1}})
        await kv("delete", "data/a")
        with pytest.raises(errors.NotFound):
            await kv("patch", "data/a", {"data": {"x": 1}})

    run(main)


@pytest.mark.parametrize(
    ("target", "patch", "result"),
    [
        ({"a": "b"}, {"a": "c"}, {"a": "c"}),
        ({"a": "b"}, {"b": "c"}, {"a": "b", "b": "c"}),
        ({"a": "b"}, {"a": None}, {}),
        ({"a": ["b"]}, {"a": "c"}, {"a": "c"}),
        ({"a": "c"}, {"a": ["b"]}, {"a": ["b"]}),
        ({"a": {"b": "c"}}, {"a": {"b": "d", "c": None}}, {"a": {"b": "d"}}),
        ({"a": [{"b": "c"}]}, {"a": [1]}, {"a": [1]}),
        (["a", "b"], ["c", "d"], ["c", "d"]),
        ({"a": "b"}, ["c"], ["c"]),
        ({"a": "foo"}, None, None),
        ({"a": "foo"}, "bar", "bar"),
        ({"e": None}, {"a": 1}, {"e": None, "a": 1}),
        ([1, 2], {"a": "b", "c": None}, {"a": "b"}),
        ({}, {"a": {"bb": {"ccc": None}}}, {"a": {"bb": {}}}),
    ],
)
def test_merge_patch_by_the_examples_of_rfc_7396_appendix_a(target: Any, patch: Any, result: Any) -> None:
    assert merged(target, patch) == result


def test_listing_in_pages_shows_what_lies_directly_below() -> None:
    async def main() -> None:
        kv = Kv()
        for path in ("a", "a/b", "a/c/d", "e"):
            await kv.write(path, {})
        assert (await kv("list", "metadata")).data == {"keys": ["a", "a/", "e"]}
        assert (await kv("list", "metadata/a/")).data == {"keys": ["b", "c/"]}
        assert (await kv("list", "metadata", {"limit": "1", "after": "a"})).data == {"keys": ["a/"]}
        with pytest.raises(errors.NotFound):
            await kv("list", "metadata/nothing")

    run(main)


def test_metadata_with_fields_of_its_own() -> None:
    async def main() -> None:
        kv = Kv()
        await kv("update", "metadata/a", {"custom_metadata": {"owner": "ops", "tier": "1"}})
        assert not await kv.engine.exists("data/a")
        with pytest.raises(errors.NotFound):
            await kv.read("a")
        await kv.write("a", {})
        assert await kv.engine.exists("data/a")
        await kv("patch", "metadata/a", {"custom_metadata": {"tier": None}, "max_versions": 4})
        shown = (await kv("read", "metadata/a")).data
        assert shown is not None
        assert shown["custom_metadata"] == {"owner": "ops"}
        assert shown["max_versions"] == 4
        wrong: list[Any] = [
            {"a": 1},
            {"": "x"},
            {"a": "x" * 513},
            {"n" * 129: ""},
            dict.fromkeys(map(str, range(65)), ""),
            [],
        ]
        for custom in wrong:
            with pytest.raises(errors.InvalidArgument, match=re.escape("custom_metadata: ")):
                await kv("update", "metadata/a", {"custom_metadata": custom})
        await kv("delete", "metadata/a")
        assert kv.rows() == 0
        with pytest.raises(errors.NotFound):
            await kv("read", "metadata/a")

    run(main)


def test_subkeys_have_no_values() -> None:
    async def main() -> None:
        kv = Kv()
        await kv.write("a", {"x": 1, "deep": {"y": {"z": 1}}})
        shown = (await kv("read", "subkeys/a")).data
        assert shown is not None
        assert shown["subkeys"] == {"x": None, "deep": {"y": {"z": None}}}
        shallow = (await kv("read", "subkeys/a", {"depth": 1})).data
        assert shallow is not None
        assert shallow["subkeys"] == {"x": None, "deep": None}

    run(main)


@pytest.mark.parametrize("path", ["", "/a", "a//b", "a/../b", "a/.", "a\0b"])
def test_what_is_no_path_is_refused(path: str) -> None:
    async def main() -> None:
        with pytest.raises(errors.InvalidArgument):
            await Kv().write(path, {})

    run(main)


@pytest.mark.parametrize(
    "data",
    [{}, {"data": "x"}, {"data": None}, {"data": {}, "options": 1}, {"data": {}, "options": {"cas": "x"}}],
)
def test_a_write_without_an_object_changes_nothing(data: dict[str, Any]) -> None:
    async def main() -> None:
        kv = Kv()
        with pytest.raises(errors.InvalidArgument):
            await kv("update", "data/a", data)
        assert kv.place.store.range(ENTRIES, b"s/f") == []

    run(main)
