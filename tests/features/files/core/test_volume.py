"""What the parts of the file system share."""

from aspenfs.features.files.core.layout import I64, session_key
from aspenfs.limits import INODE_BLOCK
from aspenfs.state_machine.types import put
from tests.support.files.volumes import Setup, run


def test_ids_that_were_reserved_in_a_bad_state_are_not_used() -> None:
    async def test(setup: Setup) -> None:
        volume = setup.tree.volume
        first = await volume.new_id()
        assert await volume.new_id() == first + 1
        volume.forget_ids()
        assert await volume.new_id() == first + INODE_BLOCK

    run(test)


def test_without_a_list_of_members_every_session_counts() -> None:
    async def test(setup: Setup) -> None:
        await setup.store.txn([], [put(session_key(77), I64(0))])
        assert [other.key for other in setup.tree.orphans.session.others()] == [session_key(77)]

    run(test)
