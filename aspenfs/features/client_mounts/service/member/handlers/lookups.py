"""The calls that read names and attributes. To save round trips, they also answer the likely next ones.

For example, the `listing` of a small directory has the attributes of its entries, which `ls -l` needs next.
"""

import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from aspenfs import errors
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.protocol import Reference
from aspenfs.features.client_mounts.service.member.calls import ClientCall
from aspenfs.features.client_mounts.service.member.client_cache import Known
from aspenfs.features.client_mounts.service.member.handlers.paths import check_path
from aspenfs.features.client_mounts.service.member.permissions import READ, SEARCH
from aspenfs.vfs.tree import Attr, Usage


async def lookup(call: ClientCall, reference: Reference, name: bytes) -> None:
    parent = await call.find(reference)
    tree = parent.scope.tree
    await call.coherence.before_lookup(tree, parent.ino, name)
    try:
        directory = await call.directory(parent, SEARCH)
        changes = parent.changes
        attr = await tree.lookup_by(parent.ino, name, call.user)
        if _is_hidden(call, parent, attr):
            raise errors.NotFound(name)
        call.add_to_answer(parent, attr)
        call.entries.append((parent, changes, directory))
    except errors.NotFound:
        if call.wire.path:
            await check_path(call, parent)
        raise


def _is_hidden(call: ClientCall, directory: Known, attr: Attr) -> bool:
    """Whether an entry is a new key that another mount has not stored yet."""
    number = directory.path.tree << protocol.TREE_SHIFT | attr.ino
    return directory.scope.tree.is_provisional(attr.ino) and number not in call.session.open_counts


async def lookup_all(call: ClientCall, reference: Reference, names: Sequence[bytes]) -> list[bool]:
    """Returns whether each name exists; the entries are those of the ones that do."""
    directory = await call.find(reference)
    await call.directory(directory, READ | SEARCH)
    return await _give_all(call, directory, names)


async def _give_all(call: ClientCall, directory: Known, names: Sequence[bytes]) -> list[bool]:
    tree = directory.scope.tree
    await call.coherence.before_entries(tree, directory.ino, names)
    attributes = await tree.lookup_all(directory.ino, names)
    attributes = [None if attr is None or _is_hidden(call, directory, attr) else attr for attr in attributes]
    for attr in filter(None, attributes):
        call.add_to_answer(directory, attr)
    return [attr is not None for attr in attributes]


async def listing(call: ClientCall, reference: Reference, version: int | None, cursor: int | None) -> Any:
    """Returns None if the directory's names still have `version`. Otherwise it returns their version, a
    page of them, the cursor of the next page, and for a small directory the result of `lookup_all`.
    """
    directory = await call.find(reference)
    tree = directory.scope.tree
    ino = directory.ino
    if cursor is None:
        if call.wire.path or call.wire.notices is not None:
            await check_path(call, directory)
        await call.coherence.before_listing(tree, ino)
    attr = await call.directory(directory, READ)
    if version is not None and version == tree.listing_version(ino):
        return None
    changes = directory.changes
    await tree.prepare_listing(ino)
    # `cursor` is the client's token for `after`, the tree's own position in the listing.
    after = None if cursor is None else call.cursors.take(directory.number, cursor)
    version = tree.listing_version(ino)
    names, after = tree.list_names(ino, after, protocol.NAMES_MAX)
    is_present = None
    if cursor is None and after is None and len(names) <= protocol.ENTRIES_MAX:
        with suppress(errors.AccessDenied):
            await call.check(directory, attr, SEARCH)
            is_present = await _give_all(call, directory, names)
    call.entries.append((directory, changes, attr))
    return version, names, None if after is None else call.cursors.keep(directory.number, after), is_present


async def getattr(call: ClientCall, reference: Reference) -> None:
    known = await call.find(reference)
    await call.coherence.before_read(known.scope.tree, known.ino)
    call.add_to_answer(known, await call.attr(known))


async def readlink(call: ClientCall, reference: Reference) -> bytes:
    known = await call.find(reference)
    if not stat.S_ISLNK((await call.existing(known)).mode):
        raise errors.InvalidArgument("not a symbolic link")
    return await known.scope.tree.readlink(known.ino)


async def statfs(call: ClientCall, reference: Reference | None) -> Usage:
    whole = call.member.files.tree
    if reference is None:
        return await whole.statfs()
    known = await call.find(reference)
    await call.attr(known)
    return await known.scope.tree.statfs_at(known.ino, whole)
