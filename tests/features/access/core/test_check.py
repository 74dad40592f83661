"""`aspen check` finds the sealed rows that would not open after a restart; `aspen status` sees a pass."""

from typing import Any

from aspenfs.features.access.core.check import REPORTED_ROWS_MAX, ROWS_PER_STEP, check_rows
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.seal.state import KEYRING
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.state_machine.types import put
from tests.support.secrets.cores import Secrets
from tests.support.secrets.interruptions import MOUNT, after, restarted
from tests.support.trio_loop import in_trio


async def findings(secrets: Secrets) -> dict[str, str]:
    found: dict[str, str] = {}

    async def report(where: str, text: str) -> None:
        found[where] = text

    await check_rows(secrets.core, report)
    return found


async def filled(count: int) -> Secrets:
    secrets = await Secrets().init()
    for number in range(count):
        await secrets.core.opened().storage(MOUNT).commit({str(number): b"x"})
    return secrets


@in_trio
async def test_a_lost_term_is_found_while_the_caches_still_have_it() -> None:
    secrets = await filled(REPORTED_ROWS_MAX + 1)
    other = (await restarted(secrets)).core.seal
    await other.rotate()
    await other.drop_term(1)
    assert await secrets.core.opened().storage(MOUNT).get("0")
    found = await findings(secrets)
    assert found[f"{MOUNT.hex()}/0"].startswith("encrypted with key term 1, which the keyring does not have")
    assert len(found) == REPORTED_ROWS_MAX + 1
    assert found[""].endswith("more rows cannot be decrypted")


@in_trio
async def test_changed_rows_and_a_changed_keyring_are_named() -> None:
    secrets = await filled(3)
    row: Any = secrets.store.get(ENTRIES + MOUNT + b"0")
    await secrets.store.txn([], [put(ENTRIES + MOUNT + b"1", row.value), put(ENTRIES + MOUNT + b"2", b"?")])
    assert sorted(await findings(secrets)) == [f"{MOUNT.hex()}/1", f"{MOUNT.hex()}/2"]
    await secrets.store.txn([], [put(KEYRING, b"?" * 64)])
    assert list(await findings(secrets)) == ["s/c/keyring"]


@in_trio
async def test_a_pass_during_the_check_is_no_finding() -> None:
    secrets = await filled(ROWS_PER_STEP + 1)

    async def rotate_and_pass() -> None:
        await secrets.core.seal.rotate()
        await SecretsMaintenance(secrets.core).reseal()

    after(secrets, "derive_by", 1, rotate_and_pass)
    assert not await findings(secrets)


@in_trio
async def test_a_sealed_node_knows_that_a_pass_is_under_way() -> None:
    secrets = await Secrets().init()
    sealed: Any = Secrets(secrets.store).core.seal
    for rotations in (1, 300):  # a greater number of a term takes more bytes
        assert not sealed.is_resealing
        for _ in range(rotations):
            await secrets.core.seal.rotate()
        assert sealed.is_resealing
        await SecretsMaintenance(secrets.core).reseal()
    assert not sealed.is_resealing
