"""The method `kv.guard`, which closes a directory of kv/ to all but the daemon's user, or opens it."""

import os
import stat
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.access.core.guard import (
    KeyDirectories,
    guarded_prefix,
    shown_path,
    still_closed,
    still_open,
)
from aspenfs.features.access.service.rights.open_ports import open_ports
from aspenfs.features.kv.service.rpc import param
from aspenfs.features.kv.tree.attributes import CTIME, DIRECTORY_MODE, MODE, MTIME, UID, directory_ownership
from aspenfs.features.kv.tree.key_space import MARKERS, KeySpace
from aspenfs.features.kv.tree.mode_age import new_mode
from aspenfs.host.local_user import Ownership
from aspenfs.state_machine.history.snapshots import NAMED
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import NO_ATTRIBUTES, prefix_end, update
from aspenfs.vfs.spellings import likely_meaning


async def guard(space: KeySpace, status: Callable[[], Mapping[str, Any]], call: Call) -> Mapping[str, Any]:
    """Closes the directory `prefix`, or with `remove` opens it. Returns its `path` in a mount, and `warnings`
    about what its mode does not decide.
    """
    store = space.store
    opens = param(call.params, "remove", bool, False)
    await store.barrier()
    keys = KeyDirectories(
        space.uid,
        partial(_ownership, space),
        lambda key: store.get(KEYS + key) is not None,
        bool(store.range(NAMED, prefix_end(NAMED), limit=1)),
    )
    prefix = guarded_prefix(keys, param(call.params, "prefix", bytes))
    meant = likely_meaning("kv", os.fsdecode(prefix), [status()["mountpoint"]])
    if meant is not None and meant.tree == "kv" and not space.is_stored(prefix):
        # A pasted path such as kv/app/ would close a new directory, and leave app/ open.
        raise errors.InvalidArgument(
            f"there is no directory {shown_path(prefix)}, so nothing was changed: "
            "specify the beginning of the keys, or create that directory first"
        )
    warnings = list((still_closed if opens else still_open)(keys, prefix))
    warnings += [] if opens else open_ports(store)
    changes: dict[str, int | bytes | str]
    changes = {MODE: DIRECTORY_MODE} if opens else {MODE: stat.S_IRWXU, UID: space.uid}
    changes[CTIME if space.marker(prefix) else MTIME] = space.clock.time_ns()
    changes |= new_mode(store.revision, space.clock.time_ns())
    result = await store.txn([], [update(MARKERS + prefix, b"", 0, changes)])
    await store.committed(result.revision)
    return {"path": shown_path(prefix), "warnings": warnings}


def _ownership(space: KeySpace, prefix: bytes) -> Ownership | None:
    if not space.is_stored(prefix):
        return None
    marker = space.marker(prefix)
    return directory_ownership(marker.attributes if marker else NO_ATTRIBUTES, space.uid, space.gid)
