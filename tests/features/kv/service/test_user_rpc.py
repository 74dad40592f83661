"""The methods of the users' socket check their caller before they read keys or grant a lease."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.access.core.decision import unrestricted
from aspenfs.features.kv.service.history.history import history_commands
from aspenfs.features.kv.service.rpc import kv_commands
from aspenfs.features.kv.service.user_rpc import with_users
from aspenfs.host.local_user import MountView
from aspenfs.state_machine.types import put
from tests.features.kv.service.rewinding import Keys
from tests.support.trio_loop import in_trio

USER = 1000


async def as_user(keys, method, **params):
    rights = keys.tree.rights
    commands = with_users(kv_commands(keys.store, keys), rights) | history_commands(keys.store, rights)
    return await commands[method].for_users(Call(params, b"", USER, AsyncMock(), list, USER))


@pytest.mark.parametrize("method", ["kv.range", "kv.history"])
@in_trio
async def test_a_directory_that_a_user_may_not_list_is_refused(method):
    keys = Keys(view=MountView())
    modes = {b"d/safe/": 0o711, b"k/safe/unlisted": 0o644}
    await keys.write(*(put(row, b"", 0, {"mode": mode, "uid": 0, "gid": 0}) for row, mode in modes.items()))
    await as_user(keys, method, start=b"safe/unlisted", end=b"safe/unlisted\0")
    with pytest.raises(errors.AccessDenied):
        await as_user(keys, method, start=b"safe/", end=b"safe0")


@in_trio
async def test_a_disabled_user_neither_gets_nor_renews_a_lease():
    disabled = set()

    def subject_of(uid, gid):
        subject = unrestricted(uid, gid)
        person = replace(subject.identity.person, is_disabled=uid in disabled)
        return subject._replace(identity=replace(subject.identity, person=person))

    keys = Keys(view=MountView(), subjects=subject_of)
    await as_user(keys, "lease.grant", lease=7, ttl_ms=60_000)
    disabled.add(USER)
    with pytest.raises(errors.AccessDenied):
        await as_user(keys, "lease.grant", ttl_ms=60_000)
    with pytest.raises(errors.AccessDenied):
        await as_user(keys, "lease.keepalive", lease=7)
