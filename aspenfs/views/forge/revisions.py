"""The directories that lead from the name of a revision to commits: branches/, tags/, log/, blame/, commits/,
objects/ and diff/.

Each commit has one directory, commits/ID; all other names are symbolic links. Listings are bounded and name
few directories, so that `find` and `grep -r` end; a lookup finds more than a listing shows.
"""

from abc import abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Final
from urllib.parse import unquote_to_bytes

from aspenfs import errors
from aspenfs.forge.history import Commit
from aspenfs.forge.names import HEADS, TAGS
from aspenfs.forge.reading import COMMIT
from aspenfs.vfs.tree import Caller
from aspenfs.views.forge.commits import BlamedFiles, Blob, CommitDirectory, diff_file, time_of
from aspenfs.views.forge.nodes import Node
from aspenfs.views.forge.shown import IMMUTABLE_DIRECTORY, Link, Shown, View

LOG_COMMITS_MAX: Final = 1_000
LISTED_COMMITS_MAX: Final = 100


class Section(Shown):
    """A directory at the top of a repository, or with `below` one for refs with a slash in their names."""

    is_live = True

    def __init__(self, view: View, below: bytes = b"") -> None:
        super().__init__(view, (type(self), below), view.area.time_ns)
        self.below = below
        self.top = b"../" * (1 + below.count(b"/"))
        self._listed: tuple[int, Sequence[bytes]] = -1, ()
        if not below:
            self.kept = IMMUTABLE_DIRECTORY

    async def names(self) -> Sequence[bytes]:
        listed, version = self._listed, self.view.area.repository.refs.version
        if listed[0] != version:
            listed = self._listed = version, await self._gather()
        return listed[1]

    async def _gather(self) -> Sequence[bytes]:
        return ()


class Branches(Section):
    prefix = HEADS

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        ref = self.prefix + self.below + name
        value = self.view.history.ref(ref)
        if value is not None:
            return await self._leaf(ref, value)
        if self.view.area.ref_below(ref):
            return type(self)(self.view, self.below + name + b"/")
        raise errors.NotFound(name)

    async def _leaf(self, ref: bytes, value: bytes) -> Node:
        history = self.view.history
        kind, identity = await history.peel(value)
        if kind != COMMIT:
            return Link(self.view, ref, self.top + b"objects/" + identity, self.time_ns)
        time_ns = time_of(await history.commit(identity))
        return Link(self.view, ref, b"%bcommits/%b/tree" % (self.top, identity), time_ns)

    async def _gather(self) -> Sequence[bytes]:
        start = self.prefix + self.below
        refs = self.view.area.repository.refs.below(start)
        return list({ref[len(start) :].partition(b"/")[0] for ref in refs})


class Tags(Branches):
    prefix = TAGS


class Logs(Branches):
    async def _leaf(self, ref: bytes, value: bytes) -> Node:
        return Log(self.view, ref[len(HEADS) :] + b"/")


class Log(Section):
    """log/BRANCH/: its newest commits, numbered from 0000."""

    def __init__(self, view: View, below: bytes) -> None:
        super().__init__(view, below)
        self._walked: tuple[bytes | None, dict[bytes, tuple[bytes, int]]] = None, {}

    async def _commits(self) -> dict[bytes, tuple[bytes, int]]:
        """Id and time by name."""
        history, walked = self.view.history, self._walked
        head = history.ref(HEADS + self.below[:-1])
        if head != walked[0]:
            log = await history.log(await history.resolve(head), LOG_COMMITS_MAX) if head else []
            named = {b"%04d-%b" % (at, one.id[:7]): (one.id, time_of(one)) for at, one in enumerate(log)}
            walked = self._walked = head, named
        return walked[1]

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        found = (await self._commits()).get(name)
        if found is None:
            raise errors.NotFound(name)
        return Link(self.view, (self.key, name), self.top + b"commits/" + found[0], found[1])

    async def _gather(self) -> Sequence[bytes]:
        return list(await self._commits())


class Blames(Branches):
    """blame/: it lists branches, as links to blame/ID."""

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        view, revision = self.view, self.below + name
        try:
            commit = await view.history.resolve(revision)
        except errors.NotFound:
            if any(view.area.ref_below(prefix + revision) for prefix in (HEADS, TAGS)):
                return Blames(view, revision + b"/")
            raise
        if revision == commit.id:
            return BlamedFiles(view, commit.id, b"", commit.tree, time_of(commit))
        return Link(view, (self.key, name), self.top.removeprefix(b"../") + commit.id, time_of(commit))


class ByCommit(Section):
    """A directory for the id of each commit; a shorter id is a link to it."""

    @abstractmethod
    def directory(self, commit: Commit) -> Node: ...

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        history = self.view.history
        commit = await history.commit(await history.expand(name))
        if name == commit.id:
            return self.directory(commit)
        return Link(self.view, (self.key, name), commit.id, time_of(commit))


class Commits(ByCommit):
    """It lists the heads of branches, the default one first: each adds a whole tree to a `grep -r`."""

    def directory(self, commit: Commit) -> Node:
        return CommitDirectory(self.view, commit)

    async def _gather(self) -> Sequence[bytes]:
        history, found = self.view.history, set[bytes]()
        for ref in (b"HEAD", *self.view.area.repository.refs.below(HEADS)):
            if len(found) == LISTED_COMMITS_MAX:
                break
            if head := history.ref(ref):
                found.add(head)
        return list(found)


class Objects(Section):
    async def find(self, name: bytes, caller: Caller | None) -> Node:
        history = self.view.history
        identity = await history.expand(name)
        if name != identity:
            return Link(self.view, (self.key, name), identity, self.time_ns)
        return Blob(self.view, (self.key, name), identity, await history.size(identity), 0, 0o444)


class Diffs(Section):
    """diff/A..B and diff/A...B. A slash in a revision is written %2F."""

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        left, dots, right = name.partition(b"..." if b"..." in name else b"..")
        old, new = await self._resolve(left), await self._resolve(right)
        base = await self.view.history.merge_base(old, new) if dots == b"..." else old.id
        if not base:
            raise errors.NotFound("the two have no common ancestor")
        return diff_file(self.view, base, new.id, time_of(new))

    async def _resolve(self, revision: bytes) -> Commit:
        with suppress(errors.NotFound):
            return await self.view.history.resolve(revision)
        return await self.view.history.resolve(unquote_to_bytes(revision))
