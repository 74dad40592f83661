"""Describes the unfinished files of git and of editors at a restart, and resumes them in the successor.

They may hold credentials or be large, so the ledger does not have them: they go by `Tree.hand_over`.
The ledger goes on describing them as lost, which is what a successor without them must find. A file keeps
the values that it was based on, so it overwrites no change that another host has made during the pause.
"""

import posixpath
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, NamedTuple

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
from aspenfs.features.forge.tree.records import UnfinishedRecord, UpdateHookRecord
from aspenfs.features.forge.tree.takeover import Opener
from aspenfs.vfs.records import decode
from aspenfs.vfs.tree import OpenFile


class _Inode(NamedTuple):
    """`detail` is the index of a file or draft, or the uid and content of a user's config."""

    area_id: bytes
    kind: Literal["file", "draft", "config", "hook"]
    detail: int | tuple[int, bytes] | None


class _LocalName(NamedTuple):
    path: bytes
    file_index: int
    is_open: bool
    is_copy: bool  # it is stored when its writer sets its times


def describe(
    areas: Iterable[MountedRepository],
    workspace: EditWorkspace,
    nodes: Mapping[int, ForgeNode],
    host: ForgeHost,
) -> dict[str, Any]:
    """Describes each file once. Names and inodes refer to it by its index, since it may have several."""
    files = dict[LocalFile, int]()
    drafts = dict[EditorDraft, int]()
    inodes: dict[int, _Inode] = {}
    for ino, node in nodes.items():
        match node:
            case LocalFileNode():
                inodes[ino] = _Inode(node.area.id, "file", files.setdefault(node.local, len(files)))
            case EditorDraftFile():
                inodes[ino] = _Inode(node.view.area.id, "draft", drafts.setdefault(node.draft, len(drafts)))
            case OwnConfigFile(is_stored=False):
                inodes[ino] = _Inode(node.area.id, "config", (node.uid, node.content))
            case UpdateHookFile():
                inodes[ino] = _Inode(node.area.id, "hook", None)
    return {
        "inodes": inodes,
        "areas": {area.id: _describe_area(area, files) for area in areas},
        "places": [(place, drafts.setdefault(draft, len(drafts))) for place, draft in workspace.drafts()],
        "drafts": [draft.describe() for draft in drafts],
        "files": [file.describe() for file in files],
        "contents": host.leave_spools([file.spool for file in files]),
    }


def _describe_area(area: MountedRepository, files: dict[LocalFile, int]) -> dict[str, Any]:
    local = area.local.files()
    work = area.work.table.files()
    return {
        "local": [
            _LocalName(
                path, files.setdefault(file, len(files)), is_open=bool(file.open), is_copy=bool(file.at_utime)
            )
            for path, file in local.items()
        ],
        "work": [(path, files.setdefault(file, len(files))) for path, file in work.items()],
        "accepted": area.accepted.items(),
        "deletions": list(area.push_deletions.items()),
        "pack names": area.pack_names.items(),
        "creation": area.creation.describe(),
    }


def resume(
    description: Mapping[str, Any],
    area_of: Callable[[bytes], MountedRepository],
    workspace: EditWorkspace,
    host: ForgeHost,
) -> dict[int, ForgeNode]:
    """Puts the files in place of the ledger's lost ones, and returns their nodes by inode number."""
    nodes: dict[int, ForgeNode] = {}
    if (spools := host.take_spools(description["contents"])) is None:
        return nodes
    files = list(map(LocalFile.resumed, spools, description["files"]))
    drafts = list(map(EditorDraft.resumed, description["drafts"]))
    for place, index in description["places"]:
        workspace.keep_draft(place, drafts[index])
    for identity, area_description in description["areas"].items():
        with suppress(errors.Stale):  # the repository was deleted during the pause
            _resume_area(area_of(identity), area_description, files)
    for ino, (identity, kind, detail) in description["inodes"].items():
        with suppress(errors.Stale):
            area = area_of(identity)
            match kind:
                case "file":
                    nodes[ino] = LocalFileNode(area, files[detail])
                case "draft":
                    nodes[ino] = EditorDraftFile(BrowseContext(area), drafts[detail])
                case "config":
                    nodes[ino] = OwnConfigFile(area, *detail, is_stored=False)
                case "hook":
                    nodes[ino] = UpdateHookFile(area)
    for file in {*files} - {node.local for node in nodes.values() if isinstance(node, LocalFileNode)}:
        file.settle()
    return nodes


def _resume_area(area: MountedRepository, described: Mapping[str, Any], files: Sequence[LocalFile]) -> None:
    for path, index, is_open, is_copy in described["local"]:
        if QUARANTINE.fullmatch(above := posixpath.dirname(path)) and area.local.get(above) is None:
            continue  # its push has exited
        area.local.add(path, file := files[index])
        if not is_open and not file.is_lost:
            file.changed()
        if is_copy:
            file.at_utime = partial(_store_copy, area, path)
    for path, index in described["work"]:
        area.work.table.add(path, files[index])
    for key, change in described["accepted"]:
        area.accepted.keep(key, RefChange(*change), len(change[0]))
    for push, changes in described["deletions"]:
        area.push_deletions[push] = [RefChange(*change) for change in changes]
    for pushed_name, stored in described["pack names"]:
        area.pack_names.keep(pushed_name, stored, len(stored))
    area.creation.resume(described["creation"])


def reopen(node: ForgeNode, description: Sequence[Any]) -> OpenFile:
    """Opens a node of `resume` again, by its open file's description. Raises Lost for others."""
    match node:
        case LocalFileNode():
            needs_flush = decode(UnfinishedRecord, description).needs_flush
            return OpenLocalFile(node.local, at_close=partial(_check_closed, node) if needs_flush else None)
        case EditorDraftFile(draft=EditorDraft(is_lost=False)):
            return OpenEditorDraft(node.view, node.draft)
        case UpdateHookFile():
            hook = decode(UpdateHookRecord, description)
            return OpenUpdateHookFile(node.area, node.area.people.who(hook.uid, hook.gid), hook.unread)
    raise errors.Lost("this file was in the memory of the previous daemon")


def _handler(area: MountedRepository, file: LocalFile) -> GitWriteHandler:
    return GitWriteHandler(area, Opener(file.uid, file.gid, file.pid))


async def _store_copy(area: MountedRepository, path: bytes, file: LocalFile) -> None:
    await _handler(area, file).store_copy(path, file)


async def _check_closed(node: LocalFileNode) -> None:
    for path, file in node.area.local.files().items():
        if file is node.local and (check := _handler(node.area, file).check_of(path, file)):
            await check()
