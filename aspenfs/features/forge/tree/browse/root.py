"""The root of forge/demo/: a repository for `ls`, `grep -r` and editors (docs/reference/forge.md)."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.core.names import HEADS
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.tree.browse.base import (
    UNCACHED,
    BrowseContext,
    BrowseSymlink,
    ComputedFile,
    LastErrorFile,
)
from aspenfs.features.forge.tree.browse.editable_directory import EditableDirectory
from aspenfs.features.forge.tree.browse.fields import EditableField, PolicyField
from aspenfs.features.forge.tree.browse.issues import IssuesDirectory
from aspenfs.features.forge.tree.browse.patches import ChecksDirectory, PatchesDirectory
from aspenfs.features.forge.tree.browse.revisions import (
    BlamesDirectory,
    BranchesDirectory,
    CommitsDirectory,
    DiffsDirectory,
    GitObjectsDirectory,
    LogsDirectory,
    TagsDirectory,
)
from aspenfs.features.forge.tree.mounted_repository import MountedRepository
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.formats.rfc3339 import format_time
from aspenfs.vfs.tree import Caller

REFLOG_ENTRIES_MAX: Final = 1_000


def _head(view: BrowseContext) -> ForgeNode:
    value = view.mounted.repository.refs.get(b"HEAD") or b""
    if value.startswith(SYMBOLIC + HEADS):
        target = b"branches/" + value.removeprefix(SYMBOLIC + HEADS)
    elif commit := view.history.ref(b"HEAD"):
        target = b"commits/%b/tree" % commit
    else:
        raise errors.NotFound("HEAD")
    return BrowseSymlink(view, "HEAD", target, view.mounted.time_ns)


def _reflog(view: BrowseContext) -> ForgeNode:
    async def render() -> bytes:
        lines = []
        for entry in await reflog.read(view.mounted.repository, limit=REFLOG_ENTRIES_MAX):
            who = (text.encode() for text in (format_time(entry.time_ns), entry.user, entry.host))
            lines.append(b"\t".join(column or b"-" for column in (*who, *entry.change)) + b"\n")
        return b"".join(lines)

    return ComputedFile(view, "reflog", render, view.mounted.time_ns)


SECTIONS: Final[Mapping[bytes, Callable[[BrowseContext], ForgeNode]]] = {
    b"HEAD": _head,
    b"blame": BlamesDirectory,
    b"branches": BranchesDirectory,
    b"checks": ChecksDirectory,
    b"commits": CommitsDirectory,
    b"diff": DiffsDirectory,
    b"error": LastErrorFile,
    b"issues": IssuesDirectory,
    b"log": LogsDirectory,
    b"objects": GitObjectsDirectory,
    b"patches": PatchesDirectory,
    b"reflog": _reflog,
    b"tags": TagsDirectory,
}


class BrowseRoot(EditableDirectory):
    cache_timeouts = UNCACHED  # each path through it checks the reader
    route = b""

    def __init__(self, mounted: MountedRepository) -> None:
        super().__init__(BrowseContext(mounted), "top", mounted.time_ns)

    @override
    async def refresh(self, caller: Caller | None) -> None:
        await self.enter(caller)  # another host may have changed the readers

    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {b"policy.toml": PolicyField(self.view)}

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if name not in SECTIONS:
            raise errors.NotFound(name)
        return SECTIONS[name](self.view)

    @override
    async def names(self) -> Sequence[bytes]:
        return [*self.fields(), *SECTIONS]
