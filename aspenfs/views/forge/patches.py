"""patches/: what a patch has beyond an issue's files. And checks/, the results that a merge may depend on."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from aspenfs import errors
from aspenfs.forge.history import EMPTY_TREE, Commit
from aspenfs.forge.items import PATCH, Revision
from aspenfs.limits import NAME_BYTES_MAX
from aspenfs.vfs.tree import Caller
from aspenfs.views.forge.commits import printed, time_of
from aspenfs.views.forge.desk import Desk
from aspenfs.views.forge.fields import Control, Field, Result, Verdict
from aspenfs.views.forge.issues import ItemDirectory, Items, OfItem
from aspenfs.views.forge.nodes import Node
from aspenfs.views.forge.revisions import ByCommit
from aspenfs.views.forge.shown import Computed, Link, View
from aspenfs.views.forge.spelling import file_name, from_file_name


class Patches(Items):
    kind = PATCH
    advice = "to open a patch, push to refs/for/<branch>"

    def directory(self, number: int) -> Node:
        return PatchDirectory(self.view, number)


class PatchDirectory(ItemDirectory):
    def fields(self) -> Mapping[bytes, Field]:
        return {**super().fields(), b"ctl": Control(self.view, self.number)}

    def others(self) -> Mapping[bytes, Callable[[], Node]]:
        view, patch = self.view, self.item

        def link(target: str) -> Node:
            return Link(view, self.key, target.encode(), patch.revisions[-1].created_ns)

        return {
            **super().others(),
            b"base": lambda: self.line("base", patch.branch),
            b"checks": lambda: link(f"../../checks/{patch.head}"),
            b"diff": lambda: link(f"revisions/{patch.revisions[-1].number}/diff"),
            b"head": lambda: self.line("head", patch.head),
            b"reviews": lambda: Reviews(view, patch.number),
            b"revisions": lambda: Revisions(view, patch.number),
            b"status": lambda: self.line("status", "\n".join(view.tracker.obstacles(patch)) or "ready"),
            b"tree": lambda: link(f"../../commits/{patch.head}/tree"),
        }


class Revisions(OfItem):
    async def find(self, name: bytes, caller: Caller | None) -> Node:
        if name not in await self.names():
            raise errors.NotFound(name)
        return RevisionDirectory(self.view, self.number, name.decode())

    async def names(self) -> Sequence[bytes]:
        return [b"%d" % revision.number for revision in self.item.revisions]


class RevisionDirectory(OfItem):
    async def find(self, name: bytes, caller: Caller | None) -> Node:
        revisions = {revision.number: revision for revision in self.item.revisions}
        revision, key = revisions.get(int(self.which)), (self.key, name)
        if revision is None or name not in await self.names():
            raise errors.NotFound(name)
        if name == b"commit":
            return Link(
                self.view, key, f"../../../../commits/{revision.commit}".encode(), revision.created_ns
            )
        if name == b"range-diff":
            make = partial(self._range_diff, revisions.get(revision.number - 1), revision)
        else:
            make = partial(self._changes, revision, name)
        return Computed(self.view, key, make, revision.created_ns)

    async def names(self) -> Sequence[bytes]:
        return b"commit", b"diff", b"range-diff", b"stat"

    async def _changes(self, revision: Revision, name: bytes) -> bytes:
        history = self.view.history
        tip, head = [await history.commit(one.encode()) for one in (revision.base, revision.commit)]
        compare = history.diff if name == b"diff" else history.stat
        return await printed(compare(await history.merge_base(tip, head) or EMPTY_TREE, head.id))

    async def _range_diff(self, former: Revision | None, revision: Revision) -> bytes:
        if former is None:
            return b""
        old, new = [(one.base.encode(), one.commit.encode()) for one in (former, revision)]
        return await printed(self.view.history.range_diff(old, new))


class Reviews(OfItem):
    """A directory for each reviewer. `me` leads to the caller's, which is there before the first verdict."""

    async def find(self, name: bytes, caller: Caller | None) -> Node:
        own = _reviewer(self.view.who(caller).name) if caller is not None else None
        if name == b"me" and own is not None:
            return Link(self.view, self.key, own, self.modified_ns)
        if name != own and name not in await self.names():
            raise errors.NotFound(name)
        return ReviewDirectory(self.view, self.number, from_file_name(name))

    async def names(self) -> Sequence[bytes]:
        return _fitting([_reviewer(review.author) for review in self.item.reviews])


def _reviewer(author: str) -> bytes:
    return b"%6De" if author == "me" else file_name(author)


def _fitting(names: Sequence[bytes]) -> list[bytes]:
    return [name for name in names if len(name) <= NAME_BYTES_MAX]


class ReviewDirectory(OfItem, Desk):
    def fields(self) -> Mapping[bytes, Field]:
        return {b"verdict": Verdict(self.view, self.number, self.which)}

    async def other(self, name: bytes, caller: Caller | None) -> Node:
        for review in self.item.reviews:
            if name == b"commit" and review.author == self.which:
                return self.line("commit", review.commit)
        raise errors.NotFound(name)

    async def names(self) -> Sequence[bytes]:
        return b"commit", b"verdict"


class Checks(ByCommit):
    def directory(self, commit: Commit) -> Node:
        return Results(self.view, commit.id.decode(), time_of(commit))


class Results(Desk):
    advice = "a slash in the name of a check is written %2F"

    def __init__(self, view: View, commit: str, time_ns: int) -> None:
        super().__init__(view, ("checks", commit), time_ns)
        self._commit = commit

    def new_field(self, name: bytes) -> Field:
        return Result(self.view, self._commit, from_file_name(name))

    async def other(self, name: bytes, caller: Caller | None) -> Node:
        for check in self.view.tracker.checks(self._commit):
            if check.name == from_file_name(name):
                return self.file(name, self.new_field(name), check.created_ns)
        raise errors.NotFound(name)

    async def names(self) -> Sequence[bytes]:
        return _fitting([file_name(check.name) for check in self.view.tracker.checks(self._commit)])
