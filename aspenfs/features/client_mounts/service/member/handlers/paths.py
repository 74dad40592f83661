"""Checks the cached names through which a call has come, since another host may have changed them.

For example, a client opens `site/index` just after `site` was replaced. The call names both steps, and fails
with the index of the outdated one, so the client's kernel looks `site` up again.
"""

from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES
from aspenfs.features.client_mounts.service.member.calls import ChangedSteps, ClientCall
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.vfs.tree import Step

# This many steps are checked in one turn of the loop. One that needs a walk to the exported directory counts
# as 16.
_STEPS_A_TURN: Final = 64


async def check_path(call: ClientCall, reached: Known) -> None:
    """Waits for a barrier for the call's path. Raises ChangedSteps if a name in it has changed, or is not
    known to this connection (docs/dev/design/coherence.md, "Calls by path").
    """
    known = call.cache.known
    path = call.wire.path
    notices = call.wire.notices
    steps: list[Step] = reached.scope.steps(reached.path)
    is_narrow = reached.path.tree == FILES
    for parent, name, child in path:
        if child in known and known[child].scope is not reached.scope:
            is_narrow = False
        elif parent in known and child in known:
            steps.append((known[parent].ino, name, known[child].ino))
    if is_narrow:
        await call.member.files.tree.before_path(steps, () if notices is None else (reached.ino,))
    else:
        await call.coherence.barrier()
    changed = list[int]()
    inside = set[int]()
    work = 0
    for index, (parent, name, child) in reversed(list(enumerate(path))):  # the topmost step goes first
        if work >= _STEPS_A_TURN:
            work = 0
            await trio.lowlevel.checkpoint()
        work += 1 if parent in inside else _STEPS_A_TURN // 4
        if await _holds(call, parent, name, child, inside):
            inside.add(child)
        else:
            changed.append(index)
    if changed or notices not in (None, call.cache.permission_notices):
        raise ChangedSteps(changed[::-1])


async def _holds(call: ClientCall, parent: int, name: bytes, child: int, inside: set[int]) -> bool:
    """Whether `name` in `parent` still leads to `child`. A negative `parent` stands for an exported path.

    Outside the export it is always False, or it would confirm guesses of names there. `inside` has the
    inodes that are known to be inside.
    """
    above = call.cache.known.get(parent)
    below = call.cache.known.get(child)
    with suppress(errors.NotFound, errors.NotADirectory, errors.Stale):
        if below is not None and parent < 0:
            return await below.scope.root(below.path) == below.ino
        if below is not None and above is not None and above.scope is below.scope:
            is_inside = parent in inside or above.is_inside()
            return is_inside and above.scope.tree.entry_is(above.ino, name, below.ino) is True
    return False
