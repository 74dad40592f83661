"""Directories with editable fields, and the temporary files that editors create next to them.

Such a temporary file is a *draft*: it exists only in this mount's memory, and only its user can see it.
Renaming a draft onto a field commits its content.

Editors write a temporary file and rename it. So when a temporary file is created, it records the base of each
editable file in its directory: title, state, body, verdict, `ctl` or policy. If its process has one of them
open, as `sed -i` has, the base of that open file counts. RENAME commits on condition that the base still
holds.
"""

import os
import stat
from abc import abstractmethod
from collections.abc import Hashable, Mapping
from typing import Final, override

from aspenfs import errors
from aspenfs.features.forge.tree.browse.base import UNCACHED, BrowseContext, BrowseNode
from aspenfs.features.forge.tree.browse.field_file import FieldFile, LimitedBufferedFile
from aspenfs.features.forge.tree.browse.fields import EditableField
from aspenfs.features.forge.tree.browse.workspace import EditorDraft
from aspenfs.features.forge.tree.nodes import UNFINISHED, ForgeNode
from aspenfs.features.forge.tree.records import UnfinishedRecord
from aspenfs.formats.editor_names import Use, pattern_for
from aspenfs.formats.text import decode_text
from aspenfs.vfs.rename_flags import RENAME_NOREPLACE
from aspenfs.vfs.tree import Caller, OpenFile, SetAttr

_TEMPORARY: Final = pattern_for(Use.DRAFT, name=".*")
_MKSTEMP: Final = os.O_RDWR | os.O_EXCL


class EditableDirectory(BrowseNode):
    """A directory with editable fields. Its mode admits everybody; the policy is checked for each change."""

    mode = stat.S_IFDIR | 0o777
    is_live = True
    advice = "only the existing files of this directory can be written"

    def fields(self) -> Mapping[bytes, EditableField]:
        """Returns the editable files that this directory always has, by name."""
        return {}

    def new_field(self, name: bytes) -> EditableField:
        """Returns the field that creating a file with this name writes to. By default raises NotPermitted."""
        raise errors.NotPermitted(self.advice)

    @abstractmethod
    async def other(self, name: bytes, caller: Caller | None) -> ForgeNode:
        """Looks up a name that is neither in `fields` nor a draft. Raises NotFound if there is none."""

    def file(self, name: bytes, field: EditableField, time_ns: int) -> FieldFile:
        return self.view.workspace.shared(FieldFile(field, (self.key, name), time_ns, self._swap(name)))

    def _swap(self, name: bytes) -> Hashable:
        """Returns the place that the draft of vim's swap file for `name` would have."""
        return self.key, b".%b.swp" % name

    @override
    async def find(self, name: bytes, caller: Caller | None) -> ForgeNode:
        if field := self.fields().get(name):
            return self.file(name, field, self.modified_ns)
        if caller and (draft := self.view.workspace.draft(caller.uid, (self.key, name))):
            return EditorDraftFile(self.view, draft)
        return await self.other(name, caller)

    @override
    async def create(self, name: bytes, mode: int, flags: int, caller: Caller) -> tuple[ForgeNode, OpenFile]:
        self.view.admit(caller)
        with self.view.recording_errors(caller.uid):
            if _TEMPORARY.fullmatch(name) or flags & _MKSTEMP == _MKSTEMP:
                node: ForgeNode = EditorDraftFile(self.view, self._new_draft(name, caller))
            else:
                node = self._new_file(name, caller)
            return node, await node.open(flags | os.O_TRUNC, caller)

    def _new_file(self, name: bytes, caller: Caller) -> FieldFile:
        """Creates a field file with its own inode, since several users may write comments/new at once."""
        now_ns = self.view.mounted.forge.clock.time_ns()
        return FieldFile(self.new_field(name), object(), now_ns, self._swap(name), (caller.uid, caller.gid))

    def _new_draft(self, name: bytes, caller: Caller) -> EditorDraft:
        files = [self.file(file_name, field, self.modified_ns) for file_name, field in self.fields().items()]
        bases = {file.key: file.base_for(caller) for file in files}
        draft = EditorDraft(
            caller.uid, caller.gid, caller.pid, self.view.mounted.forge.clock.time_ns(), bases
        )
        self.view.workspace.keep_draft((self.key, name), draft)
        return draft

    @override
    async def mkdir(self, name: bytes, caller: Caller) -> ForgeNode:
        with self.view.recording_errors(caller.uid):
            raise errors.NotPermitted(self.advice)

    @override
    async def unlink(self, name: bytes, caller: Caller) -> None:
        if self.view.workspace.drop_draft(caller.uid, (self.key, name)) is None:
            raise errors.NotPermitted("only temporary files can be removed here")

    @override
    async def rename(
        self, name: bytes, target: ForgeNode, new_name: bytes, flags: int, caller: Caller
    ) -> None:
        if flags & ~RENAME_NOREPLACE:  # which the kernel has checked
            raise errors.InvalidArgument("these renameat2(2) flags are not supported")
        source = await self.find(name, caller)
        workspace = self.view.workspace
        is_temporary = _TEMPORARY.fullmatch(new_name)
        if isinstance(source, FieldFile) and target.key == self.key and is_temporary:
            # An editor moves the file aside before it writes it anew. The field stays.
            self._new_draft(new_name, caller).buffer.append(source.field.read().encode())
        elif not isinstance(source, EditorDraftFile) or not isinstance(target, EditableDirectory):
            raise errors.NotPermitted("only temporary files can be renamed here")
        elif is_temporary:
            workspace.drop_draft(caller.uid, (self.key, name))
            workspace.keep_draft((target.key, new_name), source.draft)
        else:
            await target.save(source.draft, new_name, caller)
            workspace.drop_draft(caller.uid, (self.key, name))

    async def save(self, draft: EditorDraft, name: bytes, caller: Caller) -> None:
        """Commits a draft as the file `name`."""
        self.view.admit(caller)
        with self.view.changing(caller.uid):
            draft.check_kept()
            try:
                file = await self.find(name, caller)
            except errors.NotFound:
                file = self._new_file(name, caller)
            if not isinstance(file, FieldFile):
                raise errors.ReadOnly(f"{os.fsdecode(name)!r} cannot be written")
            who = self.view.who(caller)
            base = draft.bases.get(file.key, file.base_for(caller))
            file.field.check(who)
            await file.field.store(who, decode_text(draft.buffer.whole_for_rename()), base)
            draft.is_saved = True


class EditorDraftFile(BrowseNode):
    mode = stat.S_IFREG | 0o600
    cache_timeouts = UNCACHED

    def __init__(self, view: BrowseContext, draft: EditorDraft) -> None:
        super().__init__(view, draft, draft.time_ns)
        self.draft = draft
        self.owner = (draft.uid, draft.gid)

    @property
    @override
    def size(self) -> int:
        return len(self.draft.buffer)

    @override
    async def open(self, flags: int, caller: Caller) -> OpenFile:
        if flags & os.O_TRUNC:
            self.draft.truncate(0)
        self.draft.check_kept()
        return OpenEditorDraft(self.view, self.draft)

    @override
    async def setattr(self, wanted: SetAttr, caller: Caller) -> None:
        if wanted.size is not None:
            self.draft.truncate(wanted.size)


class OpenEditorDraft(LimitedBufferedFile):
    def __init__(self, view: BrowseContext, draft: EditorDraft) -> None:
        super().__init__(view, draft.uid, draft.buffer)
        self._draft = draft

    @override
    def describe_privately(self) -> UnfinishedRecord:
        return UnfinishedRecord(UNFINISHED, self.needs_flush)

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if self._draft.is_saved:
            raise errors.Stale("the file was committed when it was renamed: open it again")
        return await super().write(offset, data)
