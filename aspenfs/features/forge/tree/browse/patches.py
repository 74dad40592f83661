"""The directories patches/, with the files that only patches have, and checks/, with results by commit."""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.core.history import Commit
from aspenfs.features.forge.core.tracker.items import PATCH, PatchRevision
from aspenfs.features.forge.tree.browse.base import BrowseContext, BrowseSymlink, ComputedFile
from aspenfs.features.forge.tree.browse.commits import complete_output, time_of
from aspenfs.features.forge.tree.browse.editable_directory import EditableDirectory
from aspenfs.features.forge.tree.browse.fields import (
    CheckResultField,
    DraftField,
    EditableField,
    MergeCommandField,
    NewPatchField,
    TargetField,
    VerdictField,
)
from aspenfs.features.forge.tree.browse.issues import (
    ItemDirectory,
    ItemListDirectory,
    ItemNode,
    LabelsDirectory,
)
from aspenfs.features.forge.tree.browse.revisions import ByCommitDirectory
from aspenfs.features.forge.tree.browse.slugs import file_name, from_file_name
from aspenfs.features.forge.tree.browse.threads import ThreadsDirectory
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.limits import NAME_BYTES_MAX
from aspenfs.vfs.tree import Caller

_SINCE: Final = re.compile(rb"interdiff-([1-9][0-9]{0,8})")


class PatchesDirectory(ItemListDirectory):
    kind = PATCH
    advice = "to open a patch, push to refs/for/<branch>, or write the name of a branch to patches/NEW"

    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {b"NEW": NewPatchField(self.view)}

    @override
    def listed_fields(self) -> Sequence[bytes]:
        return ()  # scripts rely on patches/* naming only patches

    @override
    def directory(self, number: int) -> ForgeNode:
        return PatchDirectory(self.view, number)


class PatchDirectory(ItemDirectory):
    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {
            **super().fields(),
            b"base": TargetField(self.view, self.number, "target"),
            b"ctl": MergeCommandField(self.view, self.number),
            b"draft": DraftField(self.view, self.number, "draft"),
        }

    @override
    def others(self) -> Mapping[bytes, Callable[[], ForgeNode]]:
        view = self.view
        patch = self.item

        def link(target: str) -> ForgeNode:
            return BrowseSymlink(view, self.key, target.encode(), patch.revisions[-1].created_ns)

        return {
            **super().others(),
            b"checks": lambda: link(f"../../checks/{patch.head}"),
            b"diff": lambda: link(f"revisions/{patch.revisions[-1].number}/diff"),
            b"head": lambda: self.line("head", patch.head),
            b"reviewers": lambda: ReviewersDirectory(view, patch.number),
            b"reviews": lambda: ReviewsDirectory(view, patch.number),
            b"revisions": lambda: RevisionsDirectory(view, patch.number),
            **({b"source": lambda: self.line("source", patch.source)} if patch.source else {}),
            b"status": lambda: ComputedFile(view, (self.key, "status"), self._status, patch.created_ns),
            b"threads": lambda: ThreadsDirectory(view, patch.number),
            b"tree": lambda: link(f"../../commits/{patch.head}/tree"),
        }

    async def _status(self) -> bytes:
        lines = await self.view.tracker.status(self.item) or ["ready"]
        return "".join(f"{line}\n" for line in lines).encode()


class ReviewersDirectory(LabelsDirectory):
    """The users and groups that are asked for a review."""

    @override
    async def names(self) -> Sequence[bytes]:
        return [name.encode() for name in self.item.requested_reviewers]

    @override
    async def _change(self, caller: Caller, add: Sequence[str], remove: Sequence[str]) -> None:
        await self.view.tracker.request_review(self.number, self.view.who(caller), add, remove)


class RevisionsDirectory(ItemNode):
    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if name not in await self.names():
            raise errors.NotFound(name)
        return RevisionDirectory(self.view, self.number, name.decode())

    @override
    async def names(self) -> Sequence[bytes]:
        return [b"%d" % revision.number for revision in self.item.revisions]


class RevisionDirectory(ItemNode):
    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        revisions = {revision.number: revision for revision in self.item.revisions}
        revision = revisions.get(int(self.which))
        key = (self.key, name)
        matched = _SINCE.fullmatch(name)  # interdiff-N is not listed, and compares with revision N
        since = revisions.get(int(matched[1])) if matched else None
        if revision is None or not (since or name in await self.names()):
            raise errors.NotFound(name)
        if name == b"commit":
            return BrowseSymlink(
                self.view, key, f"../../../../commits/{revision.commit}".encode(), revision.created_ns
            )
        former = since or revisions.get(revision.number - 1)
        if name in (b"diff", b"stat"):
            make = partial(self._changes, revision, name)
        else:
            make = partial(self._range_diff if name == b"range-diff" else self._interdiff, former, revision)
        return ComputedFile(self.view, key, make, revision.created_ns)

    @override
    async def names(self) -> Sequence[bytes]:
        return b"commit", b"diff", b"interdiff", b"range-diff", b"stat"

    async def _changes(self, revision: PatchRevision, name: bytes) -> bytes:
        compare = self.view.history.diff if name == b"diff" else self.view.history.stat
        old, new, _, merge = await self.view.changes.compared(self._shown(revision))
        return await complete_output(compare(old, new, merge=merge))

    def _shown(self, revision: PatchRevision) -> PatchRevision:
        return self.view.changes.shown_revision(self.item, revision.number)

    async def _interdiff(self, former: PatchRevision | None, revision: PatchRevision) -> bytes:
        if former is None:
            return b""
        return await complete_output(self.view.changes.diff(self._shown(revision), self._shown(former)))

    async def _range_diff(self, former: PatchRevision | None, revision: PatchRevision) -> bytes:
        if former is None:
            return b""
        old, new = [(side.base.encode(), side.commit.encode()) for side in (former, revision)]
        return await complete_output(self.view.history.range_diff(old, new))


class ReviewsDirectory(ItemNode):
    """Has a directory for each reviewer. `me` links to the caller's, even before a first verdict."""

    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        own_name = _reviewer(self.view.who(caller).name) if caller is not None else None
        if name == b"me" and own_name is not None:
            return BrowseSymlink(self.view, self.key, own_name, self.modified_ns)
        if name != own_name and name not in await self.names():
            raise errors.NotFound(name)
        return ReviewDirectory(self.view, self.number, from_file_name(name))

    @override
    async def names(self) -> Sequence[bytes]:
        return _fitting([_reviewer(review.author) for review in self.item.reviews])


def _reviewer(author: str) -> bytes:
    """Returns the name of a reviewer's directory. A user called `me` is escaped, to differ from the link."""
    return b"%6De" if author == "me" else file_name(author)


def _fitting(names: Sequence[bytes]) -> list[bytes]:
    """Returns the names that are short enough for a directory entry."""
    return [name for name in names if len(name) <= NAME_BYTES_MAX]


class ReviewDirectory(ItemNode, EditableDirectory):
    @override
    def fields(self) -> Mapping[bytes, EditableField]:
        return {b"verdict": VerdictField(self.view, self.number, self.which)}

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        for review in self.item.reviews:
            if name == b"commit" and review.author == self.which:
                return self.line("commit", review.commit)
        raise errors.NotFound(name)

    @override
    async def names(self) -> Sequence[bytes]:
        return b"commit", b"verdict"


class ChecksDirectory(ByCommitDirectory):
    @override
    def directory(self, commit: Commit) -> ForgeNode:
        return CheckResultsDirectory(self.view, commit.id.decode(), time_of(commit))


class CheckResultsDirectory(EditableDirectory):
    advice = "a slash in the name of a check must be written as %2F"

    def __init__(self, view: BrowseContext, commit: str, time_ns: int) -> None:
        super().__init__(view, ("checks", commit), time_ns)
        self._commit = commit

    @override
    def new_field(self, name: bytes) -> EditableField:
        return CheckResultField(self.view, self._commit, from_file_name(name))

    @override
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        for check in self.view.tracker.checks(self._commit):
            if check.name == from_file_name(name):
                return self.file(name, self.new_field(name), check.created_ns)
        raise errors.NotFound(name)

    @override
    async def names(self) -> Sequence[bytes]:
        return _fitting([file_name(check.name) for check in self.view.tracker.checks(self._commit)])
