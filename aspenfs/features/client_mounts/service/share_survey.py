"""Surveys an existing folder before it is shared, for the files that would surprise its owner or its people.

The survey changes nothing. It reads a page of names at a time, and lets other tasks run in between.
"""

import shlex
import stat
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core.export import ExportPath
from aspenfs.features.client_mounts.service.member.handlers.share_modes import is_private
from aspenfs.features.client_mounts.service.member.permissions import READ, SEARCH, WRITE, ExportUser
from aspenfs.vfs.tree import Attr, Tree

_PAGE_NAMES: Final = 64
_EXAMPLES_MAX: Final = 3


@dataclass(slots=True)
class _Finding:
    """The count of the files that have one fault, and the paths of the first ones."""

    fault: str
    count: int = 0
    examples: tuple[bytes, ...] = ()

    def add(self, path: bytes) -> None:
        self.count += 1
        self.examples = (*self.examples, path)[:_EXAMPLES_MAX]

    def __str__(self) -> str:
        examples = ", ".join(f"{path.decode(errors='replace')!r:.200}" for path in self.examples)
        return f"{self.count} {self.fault} ({examples})"


async def check_contents(
    tree: Tree, folder: ExportPath, top: Attr, user: ExportUser, *, writes: bool
) -> None:
    """Raises InvalidArgument if a share as `user` would expose private or outside files, or lack some."""
    chown = f"chown -Rh {user.uid} {shlex.quote(str(folder))}"
    private = _Finding("private to their owner, which the share's people would read")
    linked = _Finding("with a hard link outside the folder")
    unusable = _Finding(f"of other owners, which its people could use only after `{chown}`")
    # These two have each file with several names: how many of them are inside, and its link count and a path.
    names_inside = Counter[int]()
    links = dict[int, tuple[int, bytes]]()
    async for path, attr in _walk(tree, folder.path, top):
        is_directory = stat.S_ISDIR(attr.mode)
        if stat.S_ISLNK(attr.mode):
            continue
        if user.owns(attr) and is_private(attr.mode) and attr.ino != top.ino:
            private.add(path)
        access = READ | (WRITE if writes else 0) | (SEARCH if is_directory else 0)
        if not await _may(user, tree, attr, access):
            unusable.add(path)
        if attr.nlink > 1 and not is_directory:
            names_inside[attr.ino] += 1
            links[attr.ino] = attr.nlink, path
            if names_inside[attr.ino] >= attr.nlink:
                del names_inside[attr.ino], links[attr.ino]
    for count, (_, path) in enumerate(links.values()):
        linked.add(path)
        if not count % _PAGE_NAMES:
            await trio.lowlevel.checkpoint()
    if findings := [str(finding) for finding in (private, linked, unusable) if finding.count]:
        raise errors.InvalidArgument(
            f"nothing was shared, since {folder} has files: {'; '.join(findings)}. "
            "Change those, or add --force"
        )


async def _may(user: ExportUser, tree: Tree, attr: Attr, access: int) -> bool:
    try:
        await user.check(tree, attr, access)
    except errors.AccessDenied:
        return False
    except errors.NotFound:
        pass  # it was removed during the survey
    return True


async def _walk(tree: Tree, top_path: bytes, top: Attr) -> AsyncIterator[tuple[bytes, Attr]]:
    """Yields the path and the attributes of a directory, and of everything below it."""
    yield top_path, top
    unread = [(top_path, top.ino)]
    while unread:
        directory, ino = unread.pop()
        async for name, attr in _entries(tree, ino):
            path = b"%b/%b" % (directory, name)
            yield path, attr
            if stat.S_ISDIR(attr.mode):
                unread.append((path, attr.ino))


async def _entries(tree: Tree, ino: int) -> AsyncIterator[tuple[bytes, Attr]]:
    await tree.prepare_listing(ino)
    behind = None
    while True:
        await trio.lowlevel.checkpoint()
        names, behind = tree.list_names(ino, behind, _PAGE_NAMES)
        for name, attr in zip(names, await tree.lookup_all(ino, names), strict=True):
            if attr is not None:
                yield name, attr
        if behind is None:
            return
