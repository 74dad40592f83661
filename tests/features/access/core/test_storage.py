"""Sealed storage: what is kept, what it lists, and that nothing in clear reaches the store."""

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.access.core.seal.keyring import Keyring
from aspenfs.features.access.core.storage import ENTRIES, HEADER_BYTES, VALUE_BYTES_MAX, SealedStorage
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, put
from tests.support.secrets.engines import bench, run
from tests.support.state_machine.subject import FakeClock, FakeEntropy


def test_a_value_comes_back_and_is_in_the_store_only_sealed() -> None:
    async def main() -> None:
        place = bench()
        revision = await place.storage.commit({"app/db": b"the canary sings"})
        entry = await place.storage.get("app/db")
        assert entry == (b"the canary sings", revision)
        assert place.storage.stat("app/db") == (revision, len(b"the canary sings"))
        rows = place.store.range(ENTRIES, b"s/f")
        assert len(rows) == 1
        assert b"canary" not in rows[0][1].value

    run(main)


def test_equal_values_are_sealed_differently() -> None:
    async def main() -> None:
        place = bench()
        found = set()
        for _ in range(2):
            await place.storage.commit({"a": b"the same", "b": b"the same"})
            rows = place.store.range(ENTRIES, b"s/f")
            found |= {
                record.value[HEADER_BYTES:][:8] for _, record in rows
            }  # without the tag, which has the path
        assert len(found) == 4

    run(main)


def test_a_commit_is_refused_if_what_it_read_has_changed() -> None:
    async def main() -> None:
        storage = bench().storage
        seen = await storage.commit({"a": b"1"}, {"a": 0})
        await storage.commit({"a": b"2"}, {"a": seen})
        with pytest.raises(errors.Conflict):
            await storage.commit({"a": b"3", "b": b"3"}, {"a": seen})
        with pytest.raises(errors.Conflict):
            await storage.commit({"a": b"3"}, {"a": 0})
        assert (await storage.get_many(["a", "b"]))[1] is None

    run(main)


class BusyStore(MemoryStore):
    """Somebody else writes before each commit returns."""

    async def committed(self, revision: int | None = None) -> int:
        await self.txn([], [put(b"k/other", b"")])
        return await super().committed(revision)


def test_a_commit_returns_its_own_revision_whatever_else_is_written_meanwhile() -> None:
    async def main() -> None:
        entropy = FakeEntropy()
        store = BusyStore(FakeClock(), entropy, trio.Event)
        storage = SealedStorage(store, Keyring.new(entropy), entropy, bytes(16), b"mount--1")
        seen = await storage.commit({"a": b"1"}, {"a": 0})
        await storage.commit({"a": b"2"}, {"a": seen})

    run(main)


def test_a_value_moved_to_another_place_does_not_open() -> None:
    async def main() -> None:
        place = bench()
        await place.storage.commit({"low": b"1", "high": b"2"})
        (high_key, _), (low_key, low) = place.store.range(ENTRIES, b"s/f")
        await place.store.txn([], [put(high_key, low.value), delete(low_key)])
        with pytest.raises(errors.Corrupt):
            await place.storage.get("high")

    run(main)


def test_another_mount_or_realm_or_keyring_does_not_open_a_value() -> None:
    async def main() -> None:
        place = bench()
        await place.storage.commit({"a": b"1"})
        [(_, record)] = place.store.range(ENTRIES, b"s/f")
        ring = Keyring.new(FakeEntropy())
        for realm, mount in ((bytes(16), b"mount--2"), (b"r" * 16, b"mount--1")):
            other = SealedStorage(place.store, ring, FakeEntropy(), realm, mount)
            await place.store.txn([], [put(ENTRIES + mount + b"a", record.value)])
            with pytest.raises(errors.Corrupt):
                await other.get("a")
        stranger = Keyring({1: b"x" * 32})
        with pytest.raises(errors.Corrupt):
            await SealedStorage(place.store, stranger, FakeEntropy(), bytes(16), b"mount--1").get("a")

    run(main)


def test_values_of_former_terms_open_after_a_rotation() -> None:
    async def main() -> None:
        place = bench()
        ring = Keyring({1: b"1" * 32})
        await SealedStorage(place.store, ring, place.entropy, bytes(16), b"mount--1").commit({"a": b"old"})
        turned = SealedStorage(
            place.store, ring.rotated(place.entropy), place.entropy, bytes(16), b"mount--1"
        )
        await turned.commit({"b": b"new"})
        assert [entry and entry.value for entry in await turned.get_many(["a", "b"])] == [b"old", b"new"]
        first, second = (record.value for _, record in place.store.range(ENTRIES, b"s/f"))
        assert (first[1:5], second[1:5]) == (b"\0\0\0\1", b"\0\0\0\2")

    run(main)


def test_nothing_is_served_while_sealed() -> None:
    class NoKeys:
        term = 0
        guards = ()

        async def refresh(self) -> bool:
            return False

        async def derive(self, wanted: object) -> list[bytes]:
            raise AssertionError

    async def main() -> None:
        place = bench()
        await place.storage.commit({"a": b"1"})
        sealed = SealedStorage(place.store, NoKeys(), place.entropy, bytes(16), b"mount--1")
        with pytest.raises(errors.Sealed):
            await sealed.get("a")
        with pytest.raises(errors.Sealed):
            await sealed.get("absent")
        with pytest.raises(errors.Sealed):
            sealed.names()
        with pytest.raises(errors.Sealed):
            list(sealed.walk())
        with pytest.raises(errors.Sealed):
            await sealed.commit({"a": None})

    run(main)


def test_a_value_that_is_too_large_is_refused_by_name() -> None:
    async def main() -> None:
        storage = bench().storage
        await storage.commit({"a": bytes(VALUE_BYTES_MAX)})
        with pytest.raises(errors.TooLarge, match=r"^b is too large: "):
            await storage.commit({"b": bytes(VALUE_BYTES_MAX + 1)})

    run(main)


NAME = st.text(st.sampled_from("ab-0é"), min_size=1, max_size=3)
PATHS = st.sets(st.lists(NAME, min_size=1, max_size=4).map("/".join), max_size=12)


@given(PATHS, st.integers(0, 5))
def test_names_are_those_directly_below_in_pages_of_any_size(paths: set[str], limit: int) -> None:
    async def main() -> None:
        storage = bench().storage
        if paths:
            await storage.commit(dict.fromkeys(paths, b""))
        for prefix in ("", "a/", "a/b/"):
            below = [path.removeprefix(prefix) for path in paths if path.startswith(prefix)]
            expected = sorted(
                {path.partition("/")[0] + path.partition("/")[1] for path in below}, key=str.encode
            )
            found: list[str] = []
            while page := storage.names(prefix, after=found[-1] if found else "", limit=limit):
                found += page
                if not limit:
                    break
            assert found == expected
            assert list(storage.walk(prefix)) == sorted(
                (path for path in paths if path.startswith(prefix)), key=str.encode
            )

    run(main)


def test_a_row_that_is_cut_short_is_damage() -> None:
    async def main() -> None:
        place = bench()
        await place.storage.commit({"a": b"x"})
        await place.store.txn([], [put(place.storage._key("a"), b"\x01")])
        with pytest.raises(errors.Corrupt, match="unknown format"):
            await place.storage.get("a")

    run(main)
