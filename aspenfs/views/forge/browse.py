"""forge/demo/, beside forge/demo.git/: a repository for `ls`, `grep -r` and editors (docs/forge/files.md)."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.forge import reflog
from aspenfs.forge.names import HEADS
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.vfs.tree import Caller
from aspenfs.views.forge.area import Area
from aspenfs.views.forge.desk import Desk
from aspenfs.views.forge.fields import Field, Policy
from aspenfs.views.forge.issues import Issues
from aspenfs.views.forge.nodes import Node
from aspenfs.views.forge.patches import Checks, Patches
from aspenfs.views.forge.revisions import Blames, Branches, Commits, Diffs, Logs, Objects, Tags
from aspenfs.views.forge.shown import UNCACHED, Computed, Link, Refusal, View
from aspenfs.views.forge.spelling import timestamp

REFLOG_ENTRIES_MAX: Final = 1_000


def _head(view: View) -> Node:
    value = view.area.repository.refs.get(b"HEAD") or b""
    if value.startswith(SYMBOLIC + HEADS):
        target = b"branches/" + value.removeprefix(SYMBOLIC + HEADS)
    elif commit := view.history.ref(b"HEAD"):
        target = b"commits/%b/tree" % commit
    else:
        raise errors.NotFound("HEAD")
    return Link(view, "HEAD", target, view.area.time_ns)


def _reflog(view: View) -> Node:
    async def render() -> bytes:
        lines = []
        for entry in await reflog.read(view.area.repository, limit=REFLOG_ENTRIES_MAX):
            who = (text.encode() for text in (timestamp(entry.time_ns), entry.user, entry.host))
            lines.append(b"\t".join(column or b"-" for column in (*who, *entry.change)) + b"\n")
        return b"".join(lines)

    return Computed(view, "reflog", render, view.area.time_ns)


SECTIONS: Final[Mapping[bytes, Callable[[View], Node]]] = {
    b"HEAD": _head,
    b"blame": Blames,
    b"branches": Branches,
    b"checks": Checks,
    b"commits": Commits,
    b"diff": Diffs,
    b"error": Refusal,
    b"issues": Issues,
    b"log": Logs,
    b"objects": Objects,
    b"patches": Patches,
    b"reflog": _reflog,
    b"tags": Tags,
}


class Top(Desk):
    kept = UNCACHED  # each path through it checks the reader

    def __init__(self, area: Area) -> None:
        super().__init__(View(area), "top", area.time_ns)

    async def refresh(self, caller: Caller | None) -> None:
        await self.enter(caller)  # another host may have changed the readers

    def fields(self) -> Mapping[bytes, Field]:
        return {b"policy.toml": Policy(self.view)}

    async def other(self, name: bytes, caller: Caller | None) -> Node:
        if name not in SECTIONS:
            raise errors.NotFound(name)
        return SECTIONS[name](self.view)

    async def names(self) -> Sequence[bytes]:
        return [*self.fields(), *SECTIONS]
