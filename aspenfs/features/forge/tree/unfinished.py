"""Describes the unfinished files of git and of editors at a restart, and resumes them in the successor.

They may hold credentials or be large, so the ledger does not have them: they go by `Tree.hand_over`.
The ledger goes on describing them as lost, which is what a successor without them must find. A file keeps
the values that it was based on, so it overwrites no change that another host has made during the pause.
"""

import posixpath
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NamedTuple, TypedDict, cast

from aspenfs import errors
from aspenfs.features.forge.core.ports import RefChange
from aspenfs.features.forge.tree.bare.files import LocalFileNode, OwnConfigFile, UpdateHookFile
from aspenfs.features.forge.tree.bare.layout import QUARANTINE
from aspenfs.features.forge.tree.bare.local_files import ForgeHost, LocalFile, OpenLocalFile
from aspenfs.features.forge.tree.bare.receive import GitWriteHandler
from aspenfs.features.forge.tree.bare.update_hook import OpenUpdateHookFile
from aspenfs.features.forge.tree.browse.base import BrowseContext
from aspenfs.features.forge.tree.browse.editable_directory import EditorDraftFile, OpenEditorDraft
from aspenfs.features.forge.tree.browse.workspace import EditorDraft, EditWorkspace
from aspenfs.features.forge.tree.mounted_repository import MountedRepository
from aspenfs.features.forge.tree.nodes import ForgeNode
from aspenfs.features.forge.tree.records import (
    CreationRecord,
    EditorDraftRecord,
    LocalFileRecord,
    UnfinishedRecord,
    UpdateHookRecord,
)
from aspenfs.features.forge.tree.takeover import Opener
from aspenfs.vfs.records import decode
from aspenfs.vfs.tree import OpenFile

# These records are the format of the handover, which daemons of other releases read and write too. A file
# may have several names and inodes, so it is described once, and they refer to it by its index.


class _Inode(NamedTuple):
    """An inode that the kernel knows. `detail` is a file's or draft's index, or a config's uid and text."""

    mounted_id: bytes
    kind: Literal["file", "draft", "config", "hook"]
    detail: Any


class _LocalName(NamedTuple):
    """The name of a lock or temporary file."""

    path: bytes
    file_index: int
    is_open: bool
    is_copy: bool  # a clone has copied it, and it is stored when the clone sets its times


class _WorkName(NamedTuple):
    """The name of a user's own file, such as `index`."""

    path: bytes
    file_index: int


class _DraftName(NamedTuple):
    place: Hashable  # the directory's key, and a name in it
    draft_index: int


# What one repository has on this host. `MountedRepository` explains the fields.
_Area = TypedDict(
    "_Area",
    {
        "local": list[_LocalName],
        "work": list[_WorkName],
        "accepted": Sequence[tuple[Hashable, RefChange]],
        "deletions": list[tuple[tuple[int, int], list[RefChange]]],
        "pack names": Sequence[tuple[Hashable, bytes]],
        "creation": CreationRecord,
    },
)


class _Handover(TypedDict):
    inodes: dict[int, _Inode]  # by inode number
    areas: dict[bytes, _Area]  # the mounted repositories by id; all releases write and read this name
    places: list[_DraftName]
    drafts: list[EditorDraftRecord]
    files: list[LocalFileRecord]
    contents: Any  # the contents of `files`, from `ForgeHost.leave_spools`


def describe(
    mounted_repositories: Iterable[MountedRepository],
    workspace: EditWorkspace,
    nodes: Mapping[int, ForgeNode],
    host: ForgeHost,
) -> dict[str, Any]:
    """Returns a description of all unfinished files, for `resume` in the successor."""
    # Each maps to the index in the description. `_index_in` adds a file or draft when it is first named.
    files = dict[LocalFile, int]()
    drafts = dict[EditorDraft, int]()
    inodes: dict[int, _Inode] = {}
    for ino, node in nodes.items():
        match node:
            case LocalFileNode():
                inodes[ino] = _Inode(node.mounted.id, "file", _index_in(files, node.local))
            case EditorDraftFile():
                inodes[ino] = _Inode(node.view.mounted.id, "draft", _index_in(drafts, node.draft))
            case OwnConfigFile(is_stored=False):
                inodes[ino] = _Inode(node.mounted.id, "config", (node.uid, node.content))
            case UpdateHookFile():
                inodes[ino] = _Inode(node.mounted.id, "hook", None)
    mounted_descriptions = {mounted.id: _describe_mounted(mounted, files) for mounted in mounted_repositories}
    places = [_DraftName(place, _index_in(drafts, draft)) for place, draft in workspace.drafts()]
    handover = _Handover(
        inodes=inodes,
        areas=mounted_descriptions,
        places=places,
        drafts=[draft.describe() for draft in drafts],
        files=[file.describe() for file in files],
        contents=host.leave_spools([file.spool for file in files]),
    )
    return dict(handover)


def _index_in[File: (LocalFile, EditorDraft)](indexes: dict[File, int], file: File) -> int:
    return indexes.setdefault(file, len(indexes))


def _describe_mounted(mounted: MountedRepository, files: dict[LocalFile, int]) -> _Area:
    local_names = [
        _LocalName(path, _index_in(files, file), is_open=bool(file.open), is_copy=bool(file.at_utime))
        for path, file in mounted.local.files().items()
    ]
    work_names = [
        _WorkName(path, _index_in(files, file)) for path, file in mounted.work.table.files().items()
    ]
    return {
        "local": local_names,
        "work": work_names,
        "accepted": mounted.accepted.items(),
        "deletions": list(mounted.push_deletions.items()),
        "pack names": mounted.pack_names.items(),
        "creation": mounted.creation.describe(),
    }


def resume(
    description: Mapping[str, Any],
    mounted_of: Callable[[bytes], MountedRepository],
    workspace: EditWorkspace,
    host: ForgeHost,
) -> dict[int, ForgeNode]:
    """Restores the files of `describe`, and returns their nodes by inode number.

    They replace the files that the ledger lists as lost. If their contents have not arrived, those stay lost.
    """
    handover = cast(_Handover, description)  # its records have arrived as plain tuples
    spools = host.take_spools(handover["contents"])
    if spools is None:
        return {}
    files = list(map(LocalFile.resumed, spools, handover["files"], strict=False))
    drafts = list(map(EditorDraft.resumed, handover["drafts"]))
    for place, draft_index in handover["places"]:
        workspace.keep_draft(place, drafts[draft_index])
    for mounted_id, mounted_description in handover["areas"].items():
        with suppress(errors.Stale):  # the repository was deleted during the pause
            _resume_mounted(mounted_of(mounted_id), mounted_description, files)

    nodes: dict[int, ForgeNode] = {}
    for ino, (mounted_id, kind, detail) in handover["inodes"].items():
        with suppress(errors.Stale):
            mounted = mounted_of(mounted_id)
            match kind:
                case "file":
                    nodes[ino] = LocalFileNode(mounted, files[detail])
                case "draft":
                    nodes[ino] = EditorDraftFile(BrowseContext(mounted), drafts[detail])
                case "config":
                    uid, content = detail
                    nodes[ino] = OwnConfigFile(mounted, uid, content, is_stored=False)
                case "hook":
                    nodes[ino] = UpdateHookFile(mounted)

    # A file with an inode may still be reopened. Any other is freed unless it has got a name again.
    files_with_inode = {node.local for node in nodes.values() if isinstance(node, LocalFileNode)}
    for file in set(files) - files_with_inode:
        file.settle()
    return nodes


def _resume_mounted(mounted: MountedRepository, description: _Area, files: Sequence[LocalFile]) -> None:
    for path, file_index, is_open, is_copy in description["local"]:
        directory = posixpath.dirname(path)
        if QUARANTINE.fullmatch(directory) and mounted.local.get(directory) is None:
            continue  # the push that owned this directory has exited
        file = files[file_index]
        mounted.local.add(path, file)
        if not is_open and not file.is_lost:
            file.changed()  # the ledger has the content of a ref's lock once that is closed
        if is_copy:
            file.at_utime = partial(_store_copy, mounted, path)
    for path, file_index in description["work"]:
        mounted.work.table.add(path, files[file_index])
    for key, fields in description["accepted"]:
        change = RefChange(*fields)
        mounted.accepted.keep(key, change, len(change.name))
    for push, deletions in description["deletions"]:
        mounted.push_deletions[push] = [RefChange(*fields) for fields in deletions]
    for pushed_name, stored_name in description["pack names"]:
        mounted.pack_names.keep(pushed_name, stored_name, len(stored_name))
    mounted.creation.resume(description["creation"])


def reopen(node: ForgeNode, description: Sequence[Any]) -> OpenFile:
    """Reopens a file that was open at the restart. Raises Lost unless `resume` has restored its node."""
    match node:
        case LocalFileNode():
            needs_flush = decode(UnfinishedRecord, description).needs_flush
            return OpenLocalFile(node.local, at_close=partial(_check_closed, node) if needs_flush else None)
        case EditorDraftFile(draft=EditorDraft(is_lost=False)):
            return OpenEditorDraft(node.view, node.draft)
        case UpdateHookFile():
            hook = decode(UpdateHookRecord, description)
            return OpenUpdateHookFile(node.mounted, node.mounted.people.who(hook.uid, hook.gid), hook.unread)
    raise errors.Lost("this file was lost when the daemon restarted")


def _handler(mounted: MountedRepository, file: LocalFile) -> GitWriteHandler:
    return GitWriteHandler(mounted, Opener(file.uid, file.gid, file.pid))


async def _store_copy(mounted: MountedRepository, path: bytes, file: LocalFile) -> None:
    await _handler(mounted, file).store_copy(path, file)


async def _check_closed(node: LocalFileNode) -> None:
    for path, file in node.mounted.local.files().items():
        if file is node.local and (check := _handler(node.mounted, file).check_of(path, file)):
            await check()
