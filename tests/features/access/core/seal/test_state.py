"""Several nodes on one store, each with keys of its own: who can read, and by which term rows are sealed."""

import base64
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.seal.state import ROW_KEYS_KEPT, Seal
from aspenfs.features.access.core.storage import ENTRIES, SealedStorage, term_of
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.types import prefix_end
from tests.support.secrets.cores import KeysHere, Secrets
from tests.support.secrets.engines import run


async def no_rows() -> str:
    return ""


async def pair() -> tuple[Secrets, Secrets]:
    """Two nodes, open both."""
    first = await Secrets().init()
    second = Secrets(first.store)
    await second("update", "sys/unseal", {"key": first.shares[0]})
    return first, second


def test_of_two_nodes_that_make_the_keys_at_once_one_does() -> None:
    async def main() -> None:
        first = Secrets()
        second = Secrets(first.store)

        class Slow(KeysHere):
            """While it makes keys, the other node has made its own."""

            async def ask(self, method: str, *arguments: Any) -> Any:
                if method == "found":
                    await first.init()
                return await super().ask(method, *arguments)

        keys = Slow()
        late = Seal(second.store, keys, second.clock, SystemEntropy())
        with pytest.raises(errors.InvalidArgument, match="already initialized"):
            await late.init(1, 1, no_rows)
        assert not late.is_open
        with pytest.raises(errors.InvalidArgument, match="already initialized"):
            await first.init()
        await second("update", "sys/unseal", {"key": first.shares[0]})
        assert second.core.seal.is_open

    run(main)


def test_the_store_has_no_key_and_no_share_in_clear() -> None:
    async def main() -> None:
        secrets = await Secrets().init(5, 3)
        keys = secrets.core.seal.keys
        assert isinstance(keys, KeysHere)
        root, ring = keys.holder._open()
        await secrets("update", "sys/rotate")
        hidden = [root, *ring._terms.values(), *(base64.b64decode(share)[:-1] for share in secrets.shares)]
        rows = secrets.store.range(b"s/", prefix_end(b"s/"))
        assert rows
        assert not [key for key, row in rows for secret in hidden if secret in row.value]

    run(main)


def test_a_node_takes_the_keyring_that_another_one_has_changed() -> None:
    async def main() -> None:
        first, second = await pair()
        await second("update", "secret/data/a", {"data": {"x": 1}})
        await first("update", "sys/rotate")
        await first("update", "secret/data/a", {"data": {"x": 2}})
        found = await second("read", "secret/data/a")
        assert found.data is not None
        assert found.data["data"] == {"x": 2}
        assert second.core.seal.term == 2

    run(main)


def test_no_row_is_written_by_a_term_that_has_ended() -> None:
    """Else it could not be read once that term is dropped."""

    async def main() -> None:
        first, second = await pair()
        storage = second.core.opened().storage(b"mount--1")
        await first("update", "sys/rotate")
        await first.core.seal.drop_term(1)
        assert second.core.seal.term == 1
        await storage.commit({"a": b"x"})
        rows = first.store.range(ENTRIES + b"mount--1", ENTRIES + b"mount--2")
        assert [term_of(row.value) for _, row in rows] == [2]
        entry = await first.core.opened().storage(b"mount--1").get("a")
        assert entry is not None
        assert entry.value == b"x"

    run(main)


def test_two_nodes_that_rotate_at_once_do_not_lose_a_term() -> None:
    async def main() -> None:
        first, second = await pair()

        class Slow(KeysHere):
            async def ask(self, method: str, *arguments: Any) -> Any:
                made = await super().ask(method, *arguments)
                if method == "rotated":
                    await first("update", "sys/rotate")
                return made

        late = Seal(second.store, Slow(), second.clock, SystemEntropy())
        await late.unseal(base64.b64decode(first.shares[0]))
        with pytest.raises(errors.Conflict):
            await late.rotate()
        await late.refresh()
        assert late.term == first.core.seal.term == 2

    run(main)


def test_new_shares_replace_the_former_ones_on_every_node() -> None:
    async def main() -> None:
        first, second = await pair()
        old = first.shares[0]
        seal = first.core.seal
        shares, new = await seal.share_anew(3, 2)
        await seal.sets.replace(seal.needed().root, new, is_shown=False)
        await second("update", "sys/seal")
        assert second.core.seal.status()["t"] == 2
        for text in (old, "x" * 44):
            await second("update", "sys/unseal", {"key": text})
            with pytest.raises(errors.AccessDenied):
                await second("update", "sys/unseal", {"key": shares[0].hex()})
        for share in shares[:2]:
            await second("update", "sys/unseal", {"key": share.hex()})
        assert second.core.seal.is_open

    run(main)


def test_storage_of_a_sealed_node_answers_nothing() -> None:
    async def main() -> None:
        first, second = await pair()
        storage = SealedStorage(second.store, second.core.seal, SystemEntropy(), bytes(16), b"mount--1")
        await storage.commit({"a": b"x"})
        await second("update", "sys/seal")
        for call in (
            storage.get("a"),
            storage.commit({"b": b"x"}),
            second.core.seal.derive([(1, bytes(24))]),
        ):
            with pytest.raises(errors.Sealed):
                await call
        assert first.core.seal.is_open

    run(main)


def test_keys_are_derived_while_another_request_empties_the_cache() -> None:
    async def main() -> None:
        first, second, *many = ((1, number.to_bytes(16)) for number in range(ROW_KEYS_KEPT + 2))

        class Overtaken(KeysHere):
            async def ask(self, method: str, *arguments: Any) -> Any:
                if arguments == ([second],):
                    await seal.derive(many)
                return await super().ask(method, *arguments)

        secrets = Secrets()
        seal = Seal(secrets.store, Overtaken(), secrets.clock, SystemEntropy())
        await seal.init(1, 1, no_rows)
        (key,) = await seal.derive([first])
        assert (await seal.derive([first, second]))[0] == key

    run(main)


def test_a_share_before_init_is_refused_with_advice() -> None:
    with pytest.raises(errors.InvalidArgument, match="aspen secrets init"):
        trio.run(Secrets().core.seal.unseal, bytes(32))
