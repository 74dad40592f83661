"""Finds the handler of a call, and keeps a call that is sent twice from running twice.

For example, a member commits `mkdir` and dies before its answer. The client sends the call to the next
member, which finds it in the table of slots, and answers with the directory in place of EEXIST.
"""

import os
from collections.abc import Awaitable
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import FILES
from aspenfs.features.client_mounts.core.protocol import CALLS
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.handlers import (
    attributes,
    content,
    locks,
    lookups,
    names,
    opens,
    sessions,
    watches,
)
from aspenfs.features.client_mounts.service.member.permissions import SEARCH
from aspenfs.features.client_mounts.service.member.session import Opened
from aspenfs.features.client_mounts.tree.changes import WITH_INODE
from aspenfs.features.secrets.api import SecretWriter

_SHOWS_BYTES: Final = frozenset({"lookup", "lookup_all", "listing", "getattr", "open", "read", "seek"})
_MODULES: Final = attributes, content, locks, lookups, names, opens, sessions, watches
# Maps a call's name to the function that runs it.
HANDLERS: Final = {name: vars(module)[name] for module in _MODULES for name in CALLS if name in vars(module)}


def run(call: ClientCall) -> Awaitable[Any]:
    """Runs a call, or only answers it if its slot shows that it has run."""
    if (table := call.session.slots) is not None and call.wire.number in table.done:
        name, result = table.done.pop(call.wire.number)
        if name == call.wire.name or not (name or call.wire.name in WITH_INODE):
            return _answer_again(call, result)
    running: Awaitable[Any] = HANDLERS[call.wire.name](call, *call.wire.arguments)
    return running if table is None or call.wire.name not in _SHOWS_BYTES else _committed(call, running)


async def _committed[T](call: ClientCall, running: Awaitable[T]) -> T:
    """Holds an answer back until what it shows of other programs' writes is committed. The client
    outlives this member, and would otherwise see a file shrink until their writer has repeated them.
    """
    result = await running
    files = call.member.files.tree
    shown: list[Known | Opened] = [*(known for known, *_ in call.entries), *call.used]
    for target in shown:
        is_shared = files.open_files.counts.get(target.ino, 0) > call.session.open_counts[target.number]
        if target.path.tree == FILES and is_shared:
            await files.volume.delegations.wait_committed(target.ino)
            if files.store.alone:
                await files.store.committed()
    return result


async def _answer_again(call: ClientCall, result: Any) -> Any:
    """Answers a change that has run in an earlier connection, from the result in its slot."""
    name = call.wire.name
    arguments = call.wire.arguments
    if name == "fsync":
        target = call.file(arguments.handle).target
        if isinstance(target, SecretWriter) and target.draft_size is not None:
            target.note_stored_by(result)
        return opens.draft_of(call, target)
    if name not in WITH_INODE:
        return result if name in ("write", "copy") else None
    known = await call.find(arguments.reference, changes=True)
    if name in ("open", "setattr"):
        attr = await call.existing(known)
    else:
        try:
            if known.path.tree == FILES:
                attr = await call.existing(call.cache.keep(known.path, result))
            else:
                await call.directory(known, SEARCH)
                attr = await known.scope.tree.lookup_by(known.ino, arguments.name, call.user)
        except errors.NotFound, errors.Stale:
            # After ESTALE the kernel would create the file once more.
            kind = errors.Lost if name == "create" and arguments.flags & os.O_EXCL else errors.Stale
            raise kind("the file that this call created has been removed") from None
    known = call.add_to_answer(known, attr)
    if name not in ("open", "create"):
        return None
    flags = arguments.flags & opens.OPEN_FLAGS & ~(os.O_EXCL | os.O_TRUNC)
    target = await opens.open_known(call, known, arguments.handle, flags, is_again=True)
    return target.direct_io, target.keep_cache, target.needs_flush, None
