"""forge/demo/, beside forge/demo.git/: a repository for `ls`, `grep -r` and editors (docs/forge/files.md)."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.forge.history import HEADS
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.vfs.tree import Caller
from aspenfs.views.forge.area import Area
from aspenfs.views.forge.nodes import Kept, Node
from aspenfs.views.forge.revisions import Blames, Branches, Commits, Diffs, Logs, Objects, Tags
from aspenfs.views.forge.shown import Link, Shown, View


def _head(view: View) -> Node:
    value = view.area.repository.refs.get(b"HEAD") or b""
    if value.startswith(SYMBOLIC + HEADS):
        target = b"branches/" + value.removeprefix(SYMBOLIC + HEADS)
    elif commit := view.history.ref(b"HEAD"):
        target = b"commits/%b/tree" % commit
    else:
        raise errors.NotFound("HEAD")
    return Link(view, "HEAD", target, view.area.time_ns)


SECTIONS: Final[Mapping[bytes, Callable[[View], Node]]] = {
    b"HEAD": _head,
    b"blame": Blames,
    b"branches": Branches,
    b"commits": Commits,
    b"diff": Diffs,
    b"log": Logs,
    b"objects": Objects,
    b"tags": Tags,
}


class Top(Shown):
    is_live = True
    kept = Kept(0.0, 0.0)  # each path through it checks the reader

    def __init__(self, area: Area) -> None:
        super().__init__(View(area), "top", area.time_ns)

    async def refresh(self, caller: Caller | None) -> None:
        await self.enter(caller)  # another host may have changed the readers

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        if name not in SECTIONS:
            raise errors.NotFound(name)
        return SECTIONS[name](self.view)

    async def names(self) -> Sequence[bytes]:
        return list(SECTIONS)
