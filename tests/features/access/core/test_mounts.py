"""Which engine answers for which path, on every node."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.mounts import MOUNTS_MAX, EngineMount, MountTable
from aspenfs.features.secrets.core.kv.engine import KvEngine
from tests.support.secrets.engines import Bench, bench, run


def mounts(place: Bench, *fixed: EngineMount) -> MountTable:
    return MountTable(place.storage, place.entropy, lambda _: KvEngine(place.storage, place.clock), fixed)


def test_the_whole_path_of_a_mount_counts_and_not_its_first_letters() -> None:
    async def main() -> None:
        table = mounts(bench())
        await table.add(EngineMount("team/kv", "kv", ""), EngineMount("secret", "kv", ""))
        found = {
            path: await table.find(path)
            for path in (
                "team/kv/data/a",
                "team/kv",
                "secret/data/a",
                "team",
                "team/other",
                "secrets/data/a",
                "",
            )
        }
        below = {path: (answer[0].path, answer[1]) for path, answer in found.items() if answer is not None}
        assert below == {
            "team/kv/data/a": ("team/kv", "data/a"),
            "team/kv": ("team/kv", ""),
            "secret/data/a": ("secret", "data/a"),
        }

    run(main)


PATH = st.lists(st.sampled_from(["a", "ab", "b"]), min_size=1, max_size=3).map("/".join)


@given(st.lists(PATH, max_size=8), PATH)
def test_one_mount_at_most_answers_for_a_path(wanted: list[str], asked: str) -> None:
    async def main() -> None:
        table, added = mounts(bench()), []
        for path in wanted:
            try:
                await table.add(EngineMount(path, "kv", ""))
                added.append(path)
            except errors.InvalidArgument:
                assert any(
                    f"{path}/".startswith(f"{one}/") or f"{one}/".startswith(f"{path}/") for one in added
                )
        above = [path for path in added if f"{asked}/".startswith(f"{path}/")]
        found = await table.find(asked)
        assert ([found[0].path] if found is not None else []) == above

    run(main)


def test_two_nodes_that_change_the_table_at_once_both_succeed() -> None:
    async def main() -> None:
        place = bench()
        one, other = mounts(place), mounts(place)
        await one.table()
        await other.table()
        await one.add(EngineMount("a", "kv", ""))
        await other.add(EngineMount("b", "kv", ""))
        await one.tune("b", {"max_lease_ttl": 60}, "of b")
        assert {path: mount.description for path, mount in (await other.table()).items()} == {
            "a": "",
            "b": "of b",
        }
        with pytest.raises(errors.InvalidArgument, match="already in use at b/"):
            await one.add(EngineMount("c", "kv", ""), EngineMount("b", "kv", ""))
        assert list(await one.table()) == ["a", "b"]

    run(main)


def test_no_two_mounts_ever_have_one_storage() -> None:
    async def main() -> None:
        place = bench()
        table, storages = mounts(place), set()
        for _ in range(3):
            await table.add(EngineMount("a", "kv", "chosen"), EngineMount("b", "kv", "chosen"))
            storages |= {mount.storage for mount in (await table.table()).values()}
            for path in ("a", "b"):
                await table.remove(path)
        assert len(storages) == 6
        assert await table.remove("a") is None

    run(main)


def test_fixed_mounts_are_always_there() -> None:
    async def main() -> None:
        place, tokens = bench(), EngineMount("auth/token", "token", "00")
        table = mounts(place, tokens)
        assert await table.find("auth/token/create") == (tokens, "create")
        await table.add(EngineMount("a", "kv", ""))
        with pytest.raises(errors.InvalidArgument):
            await table.remove("auth/token")
        with pytest.raises(errors.InvalidArgument):
            await table.add(EngineMount("auth", "kv", ""))
        assert list(await mounts(place).table()) == ["a"]  # another release may have others

    run(main)


def test_there_is_a_most_to_mounts() -> None:
    async def main() -> None:
        table = mounts(bench())
        await table.add(*(EngineMount(f"m{number}", "kv", "") for number in range(MOUNTS_MAX)))
        with pytest.raises(errors.InvalidArgument, match=str(MOUNTS_MAX)):
            await table.add(EngineMount("one-more", "kv", ""))
        assert await table.find("one-more") is None

    run(main)
