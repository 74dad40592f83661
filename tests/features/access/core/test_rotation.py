"""No term of the keyring goes while a row needs it, whatever happens during a pass or a request."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.state_machine.types import put
from tests.support.secrets.cores import Secrets
from tests.support.secrets.interruptions import MOUNT, after, restarted
from tests.support.trio_loop import in_trio


async def values(secrets: Secrets, paths: str) -> list[bytes | None]:
    storage = (await restarted(secrets)).core.opened().storage(MOUNT)
    return [entry and entry.value for entry in await storage.get_many(list(paths))]


@pytest.mark.parametrize("is_elsewhere", [False, True])
@in_trio
async def test_a_second_rotation_during_a_pass_loses_no_row(is_elsewhere: bool) -> None:
    secrets = await Secrets().init()
    await secrets.core.opened().storage(MOUNT).commit(dict.fromkeys("abcdef", b"x"))
    await secrets.core.seal.rotate()
    after(secrets, "derive", 5, (await restarted(secrets) if is_elsewhere else secrets).core.seal.rotate)
    for left in ([2, 3], [3]):
        await SecretsMaintenance(secrets.core).reseal()
        assert await values(secrets, "abcdef") == [b"x"] * 6
        assert await secrets.core.seal.terms() == left


@in_trio
async def test_a_write_that_a_whole_pass_overtakes_is_sealed_again() -> None:
    secrets = await Secrets().init()

    async def rotate_and_pass() -> None:
        await secrets.core.seal.rotate()
        await SecretsMaintenance(secrets.core).reseal()

    after(secrets, "derive", 1, rotate_and_pass)
    await secrets.core.opened().storage(MOUNT).commit({"a": b"x"})
    assert await values(secrets, "a") == [b"x"]


@in_trio
async def test_of_two_rotations_on_one_node_none_replaces_the_key_of_the_other() -> None:
    secrets = await Secrets().init()

    async def rotate_and_write() -> None:
        await secrets.core.seal.rotate()
        await secrets.core.opened().storage(MOUNT).commit({"a": b"x"})

    after(secrets, "rotated", 1, rotate_and_write)
    with pytest.raises(errors.Conflict):
        await secrets.core.seal.rotate()
    assert await values(secrets, "a") == [b"x"]


@in_trio
async def test_a_share_for_an_open_node_does_not_make_it_miss_a_rotation() -> None:
    first = await Secrets().init()
    second = await restarted(first)
    await first.core.seal.rotate()
    await SecretsMaintenance(first.core).reseal()
    await second.core.seal.unseal(bytes(32))
    await second.core.opened().storage(MOUNT).commit({"a": b"x"})
    assert await values(first, "a") == [b"x"]


@in_trio
async def test_a_row_of_a_term_that_is_new_to_this_node_is_read() -> None:
    first = await Secrets().init()
    storage = (await restarted(first)).core.opened().storage(MOUNT)
    await first.core.seal.rotate()
    await first.core.opened().storage(MOUNT).commit({"a": b"x"})
    entry = await storage.get("a")
    assert entry is not None
    assert entry.value == b"x"


@in_trio
async def test_a_row_that_does_not_open_keeps_its_term_and_does_not_stop_the_pass() -> None:
    secrets = await Secrets().init()
    await secrets.core.opened().storage(MOUNT).commit({"a": b"x", "b": b"y"})
    row = secrets.store.get(ENTRIES + MOUNT + b"a")
    assert row is not None
    await secrets.store.txn([], [put(ENTRIES + MOUNT + b"a", row.value + b"!")])
    for _ in range(2):
        await secrets.core.seal.rotate()
    with pytest.raises(errors.Corrupt, match="aspen check"):
        await SecretsMaintenance(secrets.core).reseal()
    assert await secrets.core.seal.terms() == [1, 3]
    await secrets.store.txn([], [put(ENTRIES + MOUNT + b"a", row.value)])
    assert await SecretsMaintenance(secrets.core).reseal() == 1
    assert await values(secrets, "ab") == [b"x", b"y"]
