"""The method `kv.forget`, which erases the earlier values of one key and leaves the history of all others.

params  name (of the key), dry_run
items   {erased} for each key that loses versions; {present} for each other key that may still have a value
result  {snapshots, has_left_keys}
"""

from collections.abc import Iterable, Iterator
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.kv.service import rpc
from aspenfs.features.kv.service.history.forget_plan import Erasure, ForgetPlan
from aspenfs.limits import KEY_BYTES_MAX, MIB
from aspenfs.state_machine.history.forgetting import Forgotten
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import REVISION, Store

_COMMAND_VERSIONS_MAX: Final = 256  # with the longest keys, that is half a MiB in the log
_COMMAND_BYTES_MAX: Final = 8 * MIB  # of the values that one command reads: some 10 ms


async def forget(store: Store, call: Call) -> Any:
    name: bytes = rpc.param(call.params, "name", bytes)
    if not 0 < len(name) <= KEY_BYTES_MAX:
        raise errors.InvalidArgument(f"the key must be 1 to {KEY_BYTES_MAX} bytes long")
    await store.barrier(REVISION)
    plan = ForgetPlan(store, KEYS + name)
    await plan.make()
    if not plan.is_known:
        raise errors.NotFound("no such key, now or in the history")
    if plan.erasures and not rpc.param(call.params, "dry_run", bool, False):
        for versions in _commands(plan.erasures.values()):
            await store.forget(versions)
            await trio.lowlevel.checkpoint()
        await store.committed(store.revision)
    for key in sorted({key for key, _ in plan.erasures}):
        await call.item({"erased": key[len(KEYS) :]})
    for key in sorted(plan.present_copies - {KEYS + name}):
        await call.item({"present": key[len(KEYS) :]})
    return {"snapshots": plan.snapshots, "has_left_keys": plan.has_left_keys}


def _commands(erasures: Iterable[Erasure]) -> Iterator[list[Forgotten]]:
    """Divides the versions among commands.

    Versions with the same bytes follow each other, and a rename's source comes before its target. So after an
    interruption each rename is still known, by equal bytes or by the mark of its source.
    """
    versions: list[Forgotten] = []
    total_bytes = 0
    for version, size in sorted(erasures, key=lambda one: (one.version.number, one.version.revision)):
        if len(versions) == _COMMAND_VERSIONS_MAX or total_bytes >= _COMMAND_BYTES_MAX:
            yield versions
            versions = []
            total_bytes = 0
        versions.append(version)
        total_bytes += size
    if versions:
        yield versions
