"""The recovery of calls and writes after a connection that had no table of slots.

That is one which began while the cluster had no space for a table, or whose table has expired.
Its member remembers the outcomes of the last calls, and stores them as a *receipt* when it ends the session
in order.

Before each write such a member reports the file's ctime and size, and before each transaction the next ctime.
The ctime from `settle` then shows which writes have landed, and among appends the size does. One that was
never reported is another change, and the writes count as lost.

Without a receipt, a truncation is repeated only if its file is absent or has the ctime from before the call.
An open with O_TRUNC that finds the file empty opens it as it is. All others give EIO.
"""

import os
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import CALLS, Receipt
from aspenfs.features.client_mounts.tree.changes import WITH_INODE
from aspenfs.features.client_mounts.tree.files import RemoteFiles
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.link import CallEvent, RemoteCall
from aspenfs.vfs.values.files import O_DRAFT

Ask = Callable[[Mapping[Any, RemoteCall]], Awaitable[Mapping[Any, RemoteCall]]]
# Maps an inode to the writes that it lacks, or to None if they are unknown or cannot be repeated.
Missing = dict[RemoteInode, list[RemoteCall] | None]


def read_receipt(files: RemoteFiles, receipt: Receipt, doubts: Sequence[RemoteCall]) -> None:
    """Decides the calls in doubt by a receipt. A call that it does not list is cleared to be sent again."""
    outcomes: dict[int, list[Any]] = {order: outcome for order, *outcome in receipt.outcomes}
    for call in doubts:
        if call.order not in outcomes:
            call.move(CallEvent.CLEARED)
            continue
        failure, value = outcomes[call.order]
        if failure:
            # The receipt has only the name of the error's class.
            kind = getattr(errors, failure, errors.Lost)
            if not issubclass(kind, errors.ClusterError):
                files.link.conclude(call, kind.__new__(kind, f"the member reports {failure}"))
        elif call.name not in WITH_INODE:
            call.result = value
            files.link.conclude(call, None)
        elif value:
            _fetch_result(call, value)
        elif call.name == "setattr" and call.truncates_at is not None:  # no receipt has a secret's ticket
            _fetch_result(call, call.arguments.reference.ticket)
    files.committed(set(receipt.synced))


async def settle_writes(files: RemoteFiles, inodes: Collection[RemoteInode], ask: Ask) -> Missing:
    """Asks the member for the state of each file that is open for writing, and returns the writes that it
    lacks.
    """
    calls = {
        inode: RemoteCall("settle", (file.number,))
        for inode in inodes
        for file in files.by_inode[inode]
        if file.flags & os.O_ACCMODE
    }
    missing: Missing = dict.fromkeys(await ask(calls))
    for inode, call in calls.items():
        is_whole = all(file.is_replayable for file in files.by_inode.get(inode, ()))
        if is_whole and call.error is None and inode in files.kept:
            missing[inode] = files.kept[inode].missing(*call.result)
    return missing


async def decide_truncations(files: RemoteFiles, doubts: Sequence[RemoteCall], ask: Ask) -> None:
    """Lets a truncation without a receipt run again only if its file is unchanged or absent."""
    looks = {
        call: RemoteCall("lookup", (call.arguments.reference, call.arguments.name))
        if call.name == "create"
        else RemoteCall("getattr", (call.arguments.reference,))
        for call in doubts
        if call.truncates_at is not None
    }
    for call, look in (await ask(looks)).items():
        inode, attr = look.entries[0] if look.entries else (None, None)
        if isinstance(look.error, errors.NotFound) or (attr and attr.ctime_ns == call.truncates_at):
            continue
        if call.name == "setattr":
            call.is_repeatable = False
        elif inode and attr and not attr.size:
            _fetch_result(call, inode.ticket)
        else:
            call.is_repeatable = False
            files.link.start(RemoteCall("discard", (call.arguments.handle,)), is_first=True)


def _fetch_result(call: RemoteCall, ticket: bytes) -> None:
    """Turns a change that has run into a call that has the same answer, and changes nothing."""
    arguments: tuple[Any, ...] = ()
    if call.name in ("open", "create"):
        handle = call.arguments.handle
        flags = call.arguments.flags
        arguments = handle, flags if flags & O_DRAFT else flags & ~os.O_TRUNC, False
    call.name = "open" if arguments else "getattr"
    call.arguments = CALLS[call.name].named(((0, ticket), *arguments))
    call.path = ()
    call.is_repeatable = True
    call.check = call.truncates_at = call.notices = None
    call.move(CallEvent.CLEARED)
