"""The rename of a directory with more keys than a user's transaction could move."""

import pytest

from aspenfs import errors
from aspenfs.features.kv.tree.inodes import creation
from aspenfs.features.kv.tree.rename import RENAME_KEYS_MAX
from aspenfs.limits import MIB, TXN_OPS_MAX
from aspenfs.state_machine import levels
from aspenfs.state_machine.history.endings import moved_from, renamed_to
from aspenfs.state_machine.types import put
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE
from tests.support.trees.subject import run


async def fill(kv, folder, count=RENAME_KEYS_MAX):
    """Stores keys that neither their values nor their last names tell apart."""
    for number in range(count):
        await kv.store.txn([], [put(b"k/%b/%d/conf" % (folder, number), folder)])


def test_a_thousand_keys_move_in_one_revision_and_one_more_is_exdev():
    async def test(kv):
        await fill(kv, b"old")
        await kv.store.txn([], [put(b"d/old/%d/" % number, b"") for number in range(100)])
        await kv.store.require_level(levels.FOLDER_RENAMES)
        revision = kv.store.revision
        await kv.mounted.rename(b"old", b"new")
        assert kv.store.revision == revision + 1
        assert kv.keys() == {b"new/%d/conf" % number: b"old" for number in range(RENAME_KEYS_MAX)}

        await kv.mounted.create(b"new/one more")
        records = [record for _, record in kv.store.range(b"k/", b"k0")]
        assert len(set(map(creation, records))) == RENAME_KEYS_MAX + 1
        before = kv.keys()
        with pytest.raises(errors.CrossTree):
            await kv.mounted.rename(b"new", b"third")
        assert kv.keys() == before
        with pytest.raises(errors.TxnTooLarge):
            await kv.store.txn([], [put(b"k/%d" % number, b"") for number in range(TXN_OPS_MAX + 1)])

    run(test)


@pytest.mark.parametrize("flags", [0, RENAME_EXCHANGE])
def test_the_history_knows_where_each_key_went_also_after_compaction(flags):
    async def test(kv):
        await fill(kv, b"old")
        await kv.store.require_level(levels.FOLDER_RENAMES)
        await fill(kv, b"new", RENAME_KEYS_MAX if flags else 0)
        await kv.tree.rename(kv.tree.root, b"old", kv.tree.root, b"new", flags)
        renamed = kv.store.revision
        rows = kv.store.all_rows()
        assert [key for key, _ in renamed_to(rows, b"k/new/999/conf", renamed)] == [b"k/old/999/conf"]
        deleted = [key for key, _ in moved_from(rows, b"k/new/999/conf", b"old", renamed)]
        assert deleted == ([] if flags else [b"k/old/999/conf"])

        def targets():
            oldest = (
                kv.store.past_values(b"k/old/%d/conf" % number)[-1] for number in range(RENAME_KEYS_MAX)
            )
            return [value.ending.moved_to for value in oldest]

        wanted = [b"k/new/%d/conf" % number for number in range(RENAME_KEYS_MAX)]
        assert targets() == wanted
        await kv.store.txn([], [put(b"k/other", b"")])
        engine = kv.store.engine
        while engine.submit(engine.spare_command(kv.store.revision, 64 * MIB))[1].result:
            pass
        assert targets() == wanted

    run(test)


@pytest.mark.parametrize("leased", [b"old", b"old/z/last"])
@pytest.mark.parametrize(("count", "size"), [(RENAME_KEYS_MAX, 1), (3, MIB // 2)])
def test_a_folder_with_a_leased_key_is_not_left_to_mv(leased, count, size):
    async def test(kv):
        for number in range(count):
            await kv.store.txn([], [put(b"k/old/%d" % number, bytes(size))])
        lease = await kv.store.lease_grant(60_000)
        await kv.store.txn([], [put(b"k/" + leased, b""), put(b"k/older", b"", lease)])
        with pytest.raises(errors.CrossTree):
            await kv.mounted.rename(b"old", b"new")
        await kv.store.txn([], [put(b"k/" + leased, b"", lease)])
        with pytest.raises(errors.NotSupported):
            await kv.mounted.rename(b"old", b"new")

    run(test)
