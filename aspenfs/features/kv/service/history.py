"""The methods `kv.history` and `kv.erase`, which list and erase the earlier values of keys."""

from functools import partial
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.access.core.request import SecretsOperation
from aspenfs.control.command import Call, Command
from aspenfs.features.kv.service import rpc
from aspenfs.features.kv.tree.rights import KeyRights, UserAccess
from aspenfs.limits import CONTROL_PAGE_BYTES, KEY_BYTES_MAX
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.spared import KeyValue
from aspenfs.state_machine.store import REVISION, Store

_ITEM_BYTES: Final = 256  # beside its key and its value, about


def history_commands(store: Store, rights: KeyRights | None) -> dict[str, Command]:
    """Users get no `kv.erase`: like `kv.compact`, it ends the watches of others that lag."""
    for_users = partial(_history, store, rights) if rights else None
    return {
        "kv.history": Command(partial(_history, store, None), for_users=for_users),
        "kv.erase": Command(partial(_erase, store)),
    }


def _range(call: Call) -> tuple[bytes, bytes]:
    start, end = rpc.key_range(call.params)
    if max(len(start), len(end)) > len(KEYS) + KEY_BYTES_MAX + 1:
        raise errors.InvalidArgument(f"a key has at most {KEY_BYTES_MAX} bytes")
    return start, end


async def _history(store: Store, rights: KeyRights | None, call: Call) -> Any:
    """Sends the values of the first keys of a range as items {record, ended}. Returns {next}: the `start` at
    which to go on, or nothing. Of several keys, it leaves out those that have no earlier value.
    """
    start, end = _range(call)
    is_one_key, sent_bytes = end == start + b"\0", 0
    named = start[len(KEYS) :], call.params.get("end", b"")
    await store.barrier(REVISION)
    if rights is not None:
        UserAccess(rights, call.user, named).require_range(named[0])
    key = start if is_one_key else store.first_with_history(start, end)
    while key is not None:
        await call.wait_room()
        values = store.last_values(key)
        if rights is not None:
            judge = UserAccess(rights, call.user, named)
            values = _readable(judge, key[len(KEYS) :], values, is_named=is_one_key)
        if values and (is_one_key or values[-1].ended):
            size = sum(len(key) + len(value.record.value) + _ITEM_BYTES for value in values)
            with call.holding(size):
                for record, ended in values:
                    await call.item({"record": next(rpc.pages([(key, record)]))[0], "ended": ended})
            if (sent_bytes := sent_bytes + size) >= CONTROL_PAGE_BYTES and not is_one_key:
                return {"next": key[len(KEYS) :] + b"\0"}  # only after a key that was shown
        await trio.lowlevel.checkpoint()
        key = store.first_with_history(key + b"\0", end)
    return {"next": b""}


def _readable(judge: UserAccess, key: bytes, values: list[KeyValue], *, is_named: bool) -> list[KeyValue]:
    """Returns the values that a user may read. The last value of a deleted key stands for the key as it is
    now. Only a user who could restore such a key finds it in a range, because programs that save by a rename
    leave a value under a random name, which no later chmod(2) reaches.
    """
    shown = [
        one
        for one in values
        if (judge.read_until if one.ended else judge.reads)(key, one.record.attributes, one.ended)
    ]
    if not shown or shown[0] is not values[0]:
        return []
    is_found = is_named or not shown[0].ended or judge.decide(key, SecretsOperation.UPDATE).is_allowed
    return shown if is_found else []


async def _erase(store: Store, call: Call) -> Any:
    start, end = _range(call)
    await store.barrier(REVISION)
    await store.erase_history(start, end)
    await store.committed(store.revision)
    return {}
