"""The calls for inotify, since a client's kernel does not see the changes of other hosts.

For example, `tail -f` causes a `watch`, after which the file's changes arrive as notices (`watched.py`).
"""

import stat
from collections.abc import Sequence

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import KV
from aspenfs.features.client_mounts.core.protocol import Reference
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.permissions import READ, SEARCH


async def watch(call: ClientCall, key: int, reference: Reference, age_ms: int, with_names: bool) -> None:
    known = await call.find(reference)
    await call.coherence.barrier()
    if (source := known.scope.tree.inotify) is None:
        raise errors.NotFound("a snapshot cannot be watched, since it never changes")
    # A directory of keys lasts while it is watched, and may have lost its last one by now. An exported
    # one is always shown to the client, and must stay absent here between the two renames of a deploy.
    weight = int(known.path.tree == KV and await known.scope.root(known.path) != known.ino)
    source.count_watch(known.ino, weight)
    try:
        attr = await call.attr(known)
        if has_names := with_names and stat.S_ISDIR(attr.mode):
            await call.check(known, attr, READ | SEARCH)
        await call.watched.add(key, known, source, age_ms / 1000, weight, has_names=has_names)
    finally:
        source.count_watch(known.ino, -weight)


async def unwatch(call: ClientCall, keys: Sequence[int]) -> None:
    await call.watched.remove(keys)


async def writers(call: ClientCall, places: Sequence[tuple[int, bytes, int]]) -> list[bool]:
    """Returns for each place whether its file may still be open for writing.

    The changes of a writer that has just closed its file are sent before the answer.
    """
    are_open = await call.watched.writers(places)
    if not all(are_open):
        await call.coherence.barrier()
        await call.watched.catch_up()
    return are_open
