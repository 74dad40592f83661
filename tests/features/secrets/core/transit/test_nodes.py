"""Several nodes at once, nodes that stop in the middle, and what a node keeps in memory."""

from collections.abc import Mapping
from typing import Any

import msgpack
import pytest
import trio

from aspenfs import errors
from aspenfs.features.secrets.core.transit import TransitEngine
from aspenfs.features.secrets.core.transit.keystore import ROWS_AT_ONCE
from tests.features.secrets.core.transit.api import Api, Slow, b64, slow
from tests.support.secrets.engines import ask, bench, run


def test_no_rotation_is_lost_when_nodes_rotate_at_once() -> None:
    async def main() -> None:
        place = bench()
        nodes = [slow(place)[0] for _ in range(5)]
        await nodes[0]("keys/a", exportable=True)

        async def rotate(node: Api) -> None:
            for _ in range(4):
                await node("keys/a/rotate")

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(rotate, node)
        exported = await nodes[0].read("export/encryption-key/a")
        assert len(exported["keys"]) == 21
        assert len(set(exported["keys"].values())) == 21

    run(main)


def test_changes_of_two_nodes_to_one_key_both_count() -> None:
    async def main() -> None:
        place = bench()
        one, other = slow(place)[0], slow(place)[0]
        await one("keys/a")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: one("keys/a/config", exportable=True))
            nursery.start_soon(lambda: other("keys/a/config", deletion_allowed=True))
            nursery.start_soon(lambda: other("keys/a/rotate"))
        key = await one.read("keys/a")
        assert (key["exportable"], key["deletion_allowed"], key["latest_version"]) == (True, True, 2)

    run(main)


def test_one_of_two_nodes_makes_a_key_and_both_use_it() -> None:
    async def main() -> None:
        place = bench()
        nodes = [slow(place)[0] for _ in range(2)]
        texts: list[str] = []

        async def encrypt(node: Api) -> None:
            texts.append(await node.encrypt("a", "x"))

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(encrypt, node)
        assert [await node.decrypt("a", text) for node in nodes for text in texts] == [b"x"] * 4

    run(main)


def test_two_nodes_that_tidy_rotate_a_key_once() -> None:
    async def main() -> None:
        place = bench()
        nodes = [slow(place)[0] for _ in range(2)]
        await nodes[0]("keys/a", auto_rotate_period="1h")
        place.clock.advance_ms(3_600_000)
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.engine.tidy, place.clock.time_ns())
        assert (await nodes[0].read("keys/a"))["latest_version"] == 2

    run(main)


def test_a_change_that_others_always_beat_ends_with_a_conflict() -> None:
    class Beaten(Slow):
        async def commit(self, changes: Mapping[str, bytes | None], expected: object = None) -> int:
            raise errors.Conflict

    async def main() -> None:
        place = bench()
        await Api(place)("keys/a")
        engine = TransitEngine(Beaten(place), place.clock, place.entropy)
        for path in ("keys/a/rotate", "keys/a/config"):
            with pytest.raises(errors.Conflict, match="keeps changing"):
                await ask(engine, "update", path, {"exportable": True})

    run(main)


def test_what_another_node_changed_counts_at_once() -> None:
    async def main() -> None:
        place = bench()
        one, other = Api(place), Api(place)
        await one("keys/a")
        old = await one.encrypt("a", "x")
        assert await other.decrypt("a", old) == b"x"
        await one("keys/a/rotate")
        assert (await other.encrypt("a", "x")).startswith("vault:v2:")
        await one("keys/a/config", min_decryption_version=2, deletion_allowed=True)
        with pytest.raises(errors.InvalidArgument, match="too old"):
            await other.decrypt("a", old)
        await ask(one.engine, "delete", "keys/a")
        with pytest.raises(errors.InvalidArgument, match="not found"):
            await other.decrypt("a", old)
        await one("keys/a")
        with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
            await other.decrypt("a", old)

    run(main)


def test_a_key_made_anew_behind_a_node_s_back_is_not_the_former_one() -> None:
    async def main() -> None:
        place = bench()
        one, other = Api(place), Api(place)
        await one("keys/a")
        old = await other.encrypt("a", "x")
        await one("keys/a/config", deletion_allowed=True)
        await ask(one.engine, "delete", "keys/a")
        await one("keys/a")
        new = await other.encrypt("a", "x")
        assert await one.decrypt("a", new) == b"x"
        with pytest.raises(errors.InvalidArgument, match="message authentication failed"):
            await other.decrypt("a", old)

    run(main)


@pytest.mark.parametrize("stop_after", [1, 2, 3])
def test_a_removal_that_was_interrupted_is_finished_later(stop_after: int) -> None:
    async def main() -> None:
        place = bench()
        api, storage = slow(place)
        await api("keys/a")
        for _ in range(149):
            await api.engine._keys.rotate("a", "")
        await api("keys/a/config", deletion_allowed=True)
        storage.stop_after = stop_after
        with pytest.raises(errors.NoQuorum):
            await ask(api.engine, "delete", "keys/a")
        with pytest.raises(errors.NotFound):
            await api.read("keys/a")
        assert api.rows()
        storage.stop_after = 1_000
        await api.engine.tidy(place.clock.time_ns())
        assert api.rows() == []

    run(main)


def test_a_restore_that_was_interrupted_leaves_nothing_after_an_hour() -> None:
    async def main() -> None:
        place = bench()
        api, storage = slow(place)
        await api("keys/a", exportable=True, allow_plaintext_backup=True)
        backup = (await api.read("backup/a"))["backup"]
        rows = api.rows()
        storage.stop_after = 2
        with pytest.raises(errors.NoQuorum):
            await api("restore/b", backup=backup)
        storage.stop_after = 1_000
        assert len(api.rows()) == len(rows) + 2
        await api.engine.tidy(place.clock.time_ns())
        assert len(api.rows()) == len(rows) + 2  # it might still go on, on another node
        place.clock.advance_ms(3_601_000)
        await api.engine.tidy(place.clock.time_ns())
        assert api.rows() == rows

    run(main)


def test_long_work_goes_where_the_node_does_not_wait() -> None:
    async def main() -> None:
        sent = 0

        async def work(function: Any) -> Any:
            nonlocal sent
            sent += 1
            return await trio.to_thread.run_sync(function)

        api = Api(work=work)
        await api("keys/a")
        await api.encrypt("a", "x")
        assert sent == 0
        for _ in range(2):  # the second finds the first one's key
            await api("keys/r", type="rsa-2048")
            assert sent == 1
        await api("encrypt/a", batch_input=[{"plaintext": b64("x")}] * 900)
        await api("sign/r", batch_input=[{"input": b64("x")}] * 5)
        assert sent == 3
        await api("encrypt/a", batch_input=[{"plaintext": b64("x")}] * 2_000)
        assert sent == 5  # to read them, and to encrypt them

    run(main)


def test_a_sealed_node_serves_nothing_from_memory() -> None:
    class Sealable(Slow):
        is_sealed = False

        def stat(self, path: str) -> Any:
            if self.is_sealed:
                raise errors.Sealed
            return self._storage.stat(path)

    async def main() -> None:
        place = bench()
        storage = Sealable(place)
        api = Api(place)
        api.engine = TransitEngine(storage, place.clock, place.entropy)
        await api("keys/a")
        sealed = await api.encrypt("a", "x")
        storage.is_sealed = True
        for path, data in {"decrypt/a": {"ciphertext": sealed}, "hmac/a": {"input": ""}}.items():
            with pytest.raises(errors.Sealed):
                await ask(api.engine, "update", path, data)
        assert not api.engine._keys._kept

    run(main)


def test_a_key_of_an_unknown_format_does_not_stop_the_rotation_of_others() -> None:
    async def main() -> None:
        api = Api()
        for name in "ab":
            await api(f"keys/{name}", auto_rotate_period="1h")
        await api.place.storage.commit({"keys/a": msgpack.packb([99])})
        api.place.clock.advance_ms(7_200_000)
        with pytest.raises(errors.Corrupt, match="format 99"):
            await api.engine.tidy(api.place.clock.time_ns())
        assert (await api.read("keys/b"))["latest_version"] == 2

    run(main)


def test_a_key_with_more_versions_than_one_commit_takes_is_restored_whole() -> None:
    async def main() -> None:
        api, other, ciphertexts = Api(), Api(), []
        await api("keys/a", exportable=True, allow_plaintext_backup=True)
        for _ in range(ROWS_AT_ONCE + 1):
            ciphertexts.append(await api.encrypt("a", "x"))
            await api("keys/a/rotate")
        await other("restore", backup=(await api.read("backup/a"))["backup"])
        assert {await other.decrypt("a", ciphertext) for ciphertext in ciphertexts} == {b"x"}

    run(main)
