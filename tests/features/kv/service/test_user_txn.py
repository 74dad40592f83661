"""A local user's transaction does only what the user could do through the mount."""

import pytest

from aspenfs import errors
from aspenfs.features.kv.service.user_txn import UserTransaction
from aspenfs.features.kv.tree.rights import UserAccess
from aspenfs.host.local_user import LocalUser, MountView
from aspenfs.state_machine import types
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, delete, put
from tests.features.kv.service.rewinding import Keys
from tests.support.trio_loop import in_trio

USER = LocalUser.of(1000, 1000)


async def roots_keys():
    """Returns the rights of a tree in which root owns everything."""
    keys = Keys(view=MountView())
    modes = {b"d/app/": 0o755, b"d/safe/": 0o711, b"k/app/closed": 0o600, b"k/app/open": 0o666}
    await keys.write(*(put(row, b"", 0, {"mode": mode, "uid": 0, "gid": 0}) for row, mode in modes.items()))
    return keys.tree.rights


@pytest.mark.parametrize(
    "operation",
    [
        (types.GET, b"k/app/closed"),
        (types.UPDATE, b"k/app/closed", b"1", 0, {}),
        (types.UPDATE, b"k/app/new", b"1", 0, {}),
        (types.UPDATE, b"k/app/open", b"1", 17, {}),  # the lease would delete it
        delete(b"k/app/open"),
    ],
)
@in_trio
async def test_each_operation_needs_the_right_of_its_system_call(operation):
    transaction = UserTransaction(await roots_keys(), USER)
    assert transaction.branch([(types.UPDATE, b"k/app/open", b"1", 0, {})])
    with pytest.raises(errors.AccessDenied):
        transaction.branch([operation])


@in_trio
async def test_neither_a_compare_nor_a_range_reaches_what_is_closed():
    rights = await roots_keys()
    with pytest.raises(errors.AccessDenied):
        UserTransaction(rights, USER).holds([compare_mod_revision(b"k/app/closed", EQUAL, 1)])
    for start, end in ((b"app/closed", b"app/closed\0"), (b"safe/", b"safe0")):
        with pytest.raises(errors.AccessDenied):
            UserAccess(rights, USER, (start, end)).require_range(start)
