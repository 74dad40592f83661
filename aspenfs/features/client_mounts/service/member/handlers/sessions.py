"""The calls that no program makes: by them a client restores its state at a member, trims it and ends it.

For example, a connection begins with `recover_slots`, which reports the unanswered calls that have run.
"""

from collections.abc import Sequence
from contextlib import suppress

from aspenfs import errors
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.export import FILES
from aspenfs.features.client_mounts.core.protocol import Reference
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.files.api import has_lost_change, settle_file


async def commit(call: ClientCall, handles: Sequence[int]) -> list[int]:
    """Commits all changes so far, and returns those of the handles that have lost none."""
    files = {handle: call.file(handle) for handle in handles if handle in call.session.handles}
    await sync(call)
    await call.add_files_to_answer(*files.values())
    return [handle for handle, file in files.items() if file.fh and not has_lost_change(file.target)]


async def recover(call: ClientCall, mount_id: bytes, member: int, name: bytes) -> protocol.Recovered:
    return await call.member.recover(call.session, mount_id, member, name, None)


async def recover_slots(
    call: ClientCall, mount_id: bytes, member: int, name: bytes, doubts: Sequence[int]
) -> protocol.Recovered:
    return await call.member.recover(call.session, mount_id, member, name, frozenset(doubts))


async def settle(call: ClientCall, handle: int) -> tuple[int, int]:
    opened = call.writable(handle, 0)
    if opened.path.tree != FILES:
        raise errors.BadHandle("the handle does not refer to a file in files/")
    return await settle_file(opened.target)


async def restore_directories(call: ClientCall, items: Sequence[tuple[str, str, bool | None]]) -> None:
    call.session.directories.restore(items)


async def keep(call: ClientCall, references: Sequence[Reference]) -> None:
    """Takes inodes of an earlier connection into the cache, except those that were removed meanwhile.

    The client has missed the notice of such a removal, so its kernel would keep them for their names alone.
    """
    for reference in references:
        with suppress(errors.Stale, errors.NotFound):
            if call.cache.is_removed(known := await call.cache.find(reference)):
                call.cache.forget([known.number])


async def forget(call: ClientCall, numbers: Sequence[int]) -> None:
    call.cache.forget(numbers)


async def sync(call: ClientCall) -> None:
    await call.member.files.tree.gate.sync()


async def detach(call: ClientCall) -> None:
    call.session.outcomes = None  # nobody will ask for a receipt
    call.session.is_unmounted = True
    await call.session.close(call.session.take_all())
